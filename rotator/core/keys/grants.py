"""The grants of a Custom management key, and what needs the access level Read/write instead."""

from enum import StrEnum

from rotator.core.keys.attachments import AttachmentKind
from rotator.core.keys.model import MANAGEMENT_KEYS_URL

# A management key's access is fixed when it is created.
READ_WRITE_ADVICE = (
    f"create a management key at {MANAGEMENT_KEYS_URL} with the access level Read/write"
)
CREATOR_ACCESS_ADVICE = f"{READ_WRITE_ADVICE}, or set `key.inherit_creator = false` if no member's budget or policy must apply to new keys"


class Grant(StrEnum):
    """A grant, by its name in OpenRouter's console."""

    KEYS_WRITE = "API keys (Read & Write)"
    GUARDRAILS_WRITE = "Guardrails (Read & Write)"
    BYOK = "BYOK provider keys"
    BYOK_WRITE = "BYOK provider keys (Read & Write)"
    DESTINATIONS = "Broadcast destinations"
    DESTINATIONS_WRITE = "Broadcast destinations (Read & Write)"
    BILLING = "Billing"
    ACTIVITY = "Activity"
    WORKSPACES = "Workspaces"
    BUDGETS = "Budgets"
    MEMBERS = "Organization members"
    ANALYTICS = "Analytics"
    """No route tells a key's access level. Only a Custom key can lack this unneeded grant."""

    @property
    def advice(self) -> str:
        return f"{READ_WRITE_ADVICE}, or with the grant {self}"


ATTACHING_GRANTS = {
    AttachmentKind.GUARDRAIL: Grant.GUARDRAILS_WRITE,
    AttachmentKind.PROVIDER_KEY: Grant.BYOK_WRITE,
    AttachmentKind.LOG_DESTINATION: Grant.DESTINATIONS_WRITE,
}
