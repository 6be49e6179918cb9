"""The bodies of the API's requests and responses. Their docstrings appear in the OpenAPI document."""

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from rotator.core.customers.receipts import RECEIPT_DAYS
from rotator.core.customers.requests import RefusalCode
from rotator.core.keys.model import MAX_LIMIT_USD
from rotator.secret import MaskedValue
from rotator.structs import Frozen, asdict


def _doc(description: str, **constraints: Any) -> Meta:
    return Meta(description=description, **constraints)


# Some generators of clients need the type of an enumeration.
_STRING = Meta(extra_json_schema={"type": "string"})
_Text = Annotated[str, Meta(min_length=1, max_length=255)]
_Timestamp = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
_Time = Annotated[
    datetime,
    _doc(
        "Such as 2027-03-01T00:00:00Z. Rounded up to midnight UTC, and a past midnight applies at once.",
        tz=True,
    ),
]
State = Annotated[Literal["active", "suspended", "ended"], _STRING]
_Plan = Annotated[_Text, _doc("One of the group's plans.")]
_Amount = Annotated[float, _doc("US dollars, not cents.", ge=0.000001, le=MAX_LIMIT_USD)]
_Limit = Annotated[float, _doc("Only in a group without plans.", ge=0, le=MAX_LIMIT_USD)]
_PaymentId = Annotated[
    _Text, _doc(f"Your id, which counts once for {RECEIPT_DAYS} days.", pattern="^[ -~]+$")
]
_Discard = Annotated[bool, _doc("Allows the request to erase unspent paid credit.")]
type PendingReason = Literal[
    "being_created", "being_changed", "being_disabled", "being_replaced", "advance",
    "stop_deferred", "replacement_deferred", "entry_refused",
]  # fmt: skip


class Input(Frozen, forbid_unknown_fields=True):
    """No parameters."""

    def get_given_fields(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value is not UNSET}


class PageQuery(Input):
    limit: Annotated[int, _doc("The size of the page.", ge=1, le=1000)] = 100
    after: Annotated[str, _doc("The last id of the previous page.")] = ""


class PlanChange(Input):
    """A change of plan on a later day."""

    plan: _Plan
    at: _Time


class _Settings(Input, kw_only=True):
    plan: _Plan | UnsetType = UNSET
    limit_usd: _Limit | UnsetType = UNSET
    ends_at: Annotated[
        _Time | UnsetType | None,
        _doc("When the customer ends, rounded up to midnight UTC, or null for never."),
    ] = UNSET
    next_plan: Annotated[PlanChange | UnsetType | None, _doc("Null cancels the change.")] = UNSET


class NewCustomer(_Settings):
    """A customer to create."""

    id: Annotated[
        str, _doc("Up to 128 characters from a-z, A-Z, 0-9 and `. _ @ + -`. It cannot be changed.")
    ]


class CustomerUpdate(_Settings):
    """The fields to change. The others keep their values."""

    state: Annotated[State, _doc("Only an active customer's key works.")] | UnsetType = UNSET
    discard_credit: _Discard | UnsetType = UNSET


class KeyReplacement(Input):
    """The key to replace."""

    key_hash: Annotated[str, _doc("Its hash.", pattern="^[0-9a-f]{12,64}$")]


class Refund(Input):
    """Unspent paid credit to remove."""

    id: _PaymentId
    amount_usd: _Amount


class Credit(Refund):
    """Paid credit to add."""

    expires: Annotated[
        Literal["never", "period_end"],
        _STRING,
        _doc("`never` on a prepaid plan, and `period_end` on a periodic plan."),
    ]
    plan: Annotated[_Text, _doc("A prepaid plan to assign in the same write.")] | UnsetType = UNSET
    discard_credit: _Discard | UnsetType = UNSET


class Refill(Input):
    """A renewal of the allowance."""

    id: _PaymentId
    amount_usd: (
        Annotated[_Amount, _doc("Only on a prepaid plan: what is left afterwards.")] | UnsetType
    ) = UNSET
    discard_credit: _Discard | UnsetType = UNSET


class NextPlan(Frozen):
    """The next scheduled change of plan."""

    plan: Annotated[str | None, _doc("The new plan, or null for none.")]
    at: Annotated[_Timestamp, _doc("When the plan begins.")]


class Problem(Frozen):
    """An obstacle. A suspension or an end in the customer list is none."""

    reason: Annotated[
        str,
        _doc(
            "A code from `rotator docs reasons`, such as `limit_spent`, `advance_spent` or, for an operator's lock, `suspended`."
        ),
    ]
    message: Annotated[str, _doc("A sentence for your log.")]


class Pending(Frozen):
    """A change that is saved, but not in effect."""

    reason: Annotated[
        PendingReason,
        _STRING,
        _doc(
            "What is pending. With `advance`, a new key gets the rest of its limit in a few minutes. Later releases may add values."
        ),
    ]
    needs_operator: Annotated[bool, _doc("Whether the change waits until an operator acts.")]


class Customer(Frozen, kw_only=True):
    """A customer. Amounts are US dollars."""

    id: Annotated[str, _doc("The customer's id.")]
    state: Annotated[State | None, _doc("Null until a new customer is accepted.")]
    plan: Annotated[str | None, _doc("The current plan, or null for none.")]
    key_hash: Annotated[str | None, _doc("The SHA-256 of the key, or null without a key.")]
    spent_usd: Annotated[
        float | None, _doc("What counts against the limit, or null if that is unknown.")
    ]
    limit_usd: Annotated[float | None, _doc("The limit, including paid credit, or null for none.")]
    resets_at: Annotated[_Timestamp | None, _doc("When the limit resets, or null for never.")]
    credit_usd: Annotated[
        float | None, _doc("The unspent paid credit, or null if that is unknown.")
    ]
    spent_as_of: Annotated[_Timestamp | None, _doc("When rotator read the spending.")]
    ends_at: Annotated[_Timestamp | None, _doc("The scheduled end, or null.")]
    next_plan: NextPlan | None
    problem: Problem | None
    pending: Annotated[
        Pending | None, _doc("A customer's status is 202 exactly if this is not null.")
    ]


class Page(Frozen):
    """Customers in the order of their ids."""

    data: Annotated[list[Customer], _doc("The customers, including those who have ended.")]
    has_more: Annotated[bool, _doc("Whether another page follows.")]


class Key(MaskedValue, Frozen):
    """A customer's OpenRouter key. Do not log this response."""

    key: Annotated[str, _doc("The key.")]
    key_hash: Annotated[str, _doc("Its SHA-256.")]


class ErrorDetail(Frozen):
    """Why a request failed."""

    code: Annotated[RefusalCode, _STRING, _doc("A stable code. Later releases may add codes.")]
    message: Annotated[str, _doc("A sentence for your log.")]


class Error(Frozen):
    """The body of every response with a status of 400 or more."""

    error: ErrorDetail
