"""Request bodies and query strings that the simulated API accepts."""

import datetime as dt
import uuid
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from rotator.sandbox.openrouter.errors import ApiError
from rotator.sandbox.openrouter.records import PolicyType
from rotator.sandbox.openrouter.windows import Reset


class _RequestBody(BaseModel):
    """Base class of request bodies. Values are not coerced to another JSON type."""

    model_config = ConfigDict(strict=True)


Text = Annotated[str, Field(min_length=1)]
Name = Annotated[str, Field(min_length=1, max_length=256)]
Limit = Annotated[float, Field(ge=0, lt=1_000_000)]
ResourceId = Annotated[uuid.UUID, Field(strict=False)]


class External(_RequestBody):
    user: Text
    api_key: Annotated[str, Field(min_length=32)] | None = None


class Tag(_RequestBody):
    key: Annotated[str, Field(pattern=r"^[A-Za-z0-9 _./-]{1,32}$")]
    value: Annotated[str, Field(pattern=r"^[A-Za-z0-9 _./:-]{1,64}$")] | None = None


def _require_unique_tags(tags: list[Tag]) -> list[Tag]:
    """Return `tags` unchanged, or raise `ValueError` if two keys are equal, ignoring case."""
    if len({tag.key.lower() for tag in tags}) < len(tags):
        raise ValueError("each tag key may appear at most once")
    return tags


Tags = Annotated[list[Tag], Field(max_length=5), AfterValidator(_require_unique_tags)]


class NewKey(_RequestBody):
    name: Name
    limit: Limit | None = None
    limit_reset: Reset | None = None
    include_byok_in_limit: bool = False
    # The real API also rejects time zones other than UTC.
    expires_at: (
        Annotated[str, Field(pattern=r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z$")] | None
    ) = None
    creator_user_id: Text | None = None
    workspace_id: ResourceId | None = None
    external: External | None = None
    tags: Tags = []


class KeyChange(_RequestBody):
    name: Name = ""
    disabled: bool = False
    limit: Limit | None = None
    limit_reset: Reset | None = None
    include_byok_in_limit: bool = False
    workspace_id: ResourceId | None = None
    tags: Tags = []


class PolicyState(_RequestBody):
    policy_ids: list[Text]
    workspace_default_policy_ids: list[Text]
    opted_out: bool


class PolicyChange(_RequestBody):
    policy_type: PolicyType
    policy_id: Text
    assigned: bool
    expected_assignment: PolicyState
    workspace_id: ResourceId | None = None


class Assignment(_RequestBody):
    key_hashes: Annotated[list[Text], Field(min_length=1)]


Hashes = Annotated[
    list[Annotated[str, Field(pattern="^[a-f0-9]{64}$")]], Field(min_length=1, max_length=100)
]


class AllowlistChange(_RequestBody):
    allowed_api_key_hashes: Hashes | None = None
    api_key_hashes: Hashes | None = None


class Listing(BaseModel):
    """The query parameters of a paginated listing."""

    offset: int = Field(0, ge=0)
    limit: int = Field(50, ge=1, le=100)
    include_disabled: bool = False
    include_expired: bool = False
    workspace_id: uuid.UUID | None = None


class KeyListing(Listing):
    tag: Text | None = None
    creator_user_id: Text | None = None


class ActivityQuery(BaseModel):
    """The simulated filters. The others are rejected, because ignoring one would falsify a total."""

    model_config = ConfigDict(extra="forbid")

    date: dt.date | None = None
    api_key_hash: Text | None = None


class PolicyQuery(BaseModel):
    policy_type: PolicyType
    workspace_id: uuid.UUID | None = None


def parse[ModelT: BaseModel](model: type[ModelT], value: Any) -> ModelT:
    """Return a body or query as an instance of `model`, or raise a 400 naming the first error."""
    try:
        return model.model_validate(value)
    except ValidationError as error:
        first_error = error.errors()[0]
        location = ".".join(map(str, first_error["loc"]))
        raise ApiError(
            400, f"Invalid request parameters: {location}: {first_error['msg']}"
        ) from None
