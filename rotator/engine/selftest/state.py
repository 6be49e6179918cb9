"""What the checks of one run share."""

from functools import partial

from rotator.core.keys.attachments import AttachmentKind
from rotator.core.selftest import SelftestOptions
from rotator.engine.selftest.calls import InconclusiveError, ProbeCallRunner
from rotator.engine.selftest.probe import JsonObject, Probe, ProbeResponse
from rotator.engine.selftest.throwaway import ThrowawayKey, ThrowawayKeys
from rotator.secret import Secret
from rotator.structs import Mutable, field


class NotApplicableError(Exception):
    """A check lacks a precondition, which another run with the same options would lack too."""


class SelftestRun(Mutable):
    """The ports of a run, and what earlier checks found for later ones.

    Attributes:
        existing_keys: the first page of the listing before any test key was created.
        management_key: its fields in the response to ``GET /key``; empty if the call failed.
        is_personal_account: whether ``GET /key`` has shown that there is no organization.
        allowlist_kinds: the kinds of allowlist that the workspace uses.
        primary: the first test key. Without it, no further key is created.
        primary_accepted: whether ``GET /key`` accepted the first test key.
        spare: an enabled test key whose check is finished.
        deleted: a test key that a check has deleted.
    """

    probe: Probe
    calls: ProbeCallRunner
    keys: ThrowawayKeys
    options: SelftestOptions
    existing_keys: tuple[JsonObject, ...]
    management_key: JsonObject = field(default_factory=dict)
    is_personal_account: bool = False
    allowlist_kinds: set[AttachmentKind] = field(default_factory=set)
    primary: ThrowawayKey | None = None
    primary_accepted: bool = False
    spare: ThrowawayKey | None = None
    deleted: ThrowawayKey | None = None

    @property
    def workspace(self) -> str | None:
        """The test keys' workspace, which a rotation names even if it is the default one."""
        workspace = self.primary.stored.get("workspace_id") if self.primary is not None else None
        return workspace if isinstance(workspace, str) else None

    def require_primary(self) -> ThrowawayKey:
        """Return the first test key, or raise `NotApplicableError` to skip the check."""
        if self.primary is None:
            raise NotApplicableError("needs a test key, and the first one was not usable")
        return self.primary

    def look_up_by_secret(self, secret: Secret) -> ProbeResponse:
        """Return the conclusive response to ``GET /key`` with a key, which may be a 4xx."""
        return self.calls.read(partial(self.probe.current_key, secret))

    def get_key(self, key_hash: str) -> ProbeResponse:
        """Request a key by its hash, and return the conclusive response, which may be a 4xx."""
        return self.calls.read(partial(self.probe.get_key, key_hash))

    def list_hashes(self, offset: int = 0) -> list[str]:
        """Return the hashes on one page of the listing, in order."""
        response = self.calls.read(partial(self.probe.list_keys, offset))
        if response.rows is None:
            raise InconclusiveError(f"the keys could not be listed: {response.summary}")
        return [row["hash"] for row in response.rows]
