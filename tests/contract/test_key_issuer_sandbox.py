"""The OpenRouter adapter fulfills the `KeyIssuer` contract against the sandbox."""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import pytest

from rotator.adapters.openrouter import OpenRouterIssuer, OpenRouterSettings
from rotator.adapters.openrouter.attachments import LISTING_PATHS
from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.errors import RejectedError
from rotator.ports import KeyIssuer
from rotator.sandbox.faults import Fault, FaultKind
from rotator.sandbox.server import Sandbox
from rotator.secret import Secret
from tests.contract.key_issuer_contract import KeyIssuerBench, KeyIssuerContract
from tests.support.clock import ManualClock
from tests.support.scenarios.access import custom
from tests.support.scenarios.delays import measured_profile

WRITES = ("POST", "PATCH", "DELETE")


@dataclass(slots=True)
class SandboxBench:
    issuer: KeyIssuer
    sandbox: Sandbox
    clock: ManualClock

    @property
    def now(self) -> datetime:
        return self.clock.time

    def advance(self, span: timedelta) -> None:
        self.clock.advance(seconds=span.total_seconds())

    def workspace(self) -> str:
        return self.sandbox.account.add_workspace("Contract", "contract")

    def create_attachment(self, kind: AttachmentKind, *hashes: str) -> Attachment:
        account = self.sandbox.account
        if kind.is_policy:
            return Attachment(kind, account.add_policy(kind.removesuffix("_policy"), *hashes))
        if not kind.is_allowlist:
            return Attachment(kind, account.add_guardrail(*hashes))
        return Attachment(kind, account.add_list(LISTING_PATHS[kind], *hashes))

    def deny_permission(self, kind: AttachmentKind) -> None:
        resource = {
            AttachmentKind.PROVIDER_KEY: "BYOK provider keys",
            AttachmentKind.LOG_DESTINATION: "Broadcast destinations",
        }.get(kind, "Guardrails")
        self.sandbox.account.access = custom(without=[resource])

    def delete_default_workspace(self) -> None:
        assert self.sandbox.account.default_workspace is not None
        self.sandbox.account.delete_workspace(self.sandbox.account.default_workspace)

    def enforce_max_lifetime(self, longest: timedelta) -> None:
        self.sandbox.account.max_lifetime = longest

    def disable_manually(self, key_hash: str) -> None:
        self.sandbox.account.set_disabled(key_hash, disabled=True)

    def delete_manually(self, key_hash: str) -> None:
        self.sandbox.account.set_deleted(key_hash)

    def use(self, key_hash: str) -> None:
        self.sandbox.account.spend(key_hash, 0.25)

    def apply_measured_profile(self) -> None:
        self.sandbox.account.deviations = measured_profile()

    def accepts_completions(self, key_hash: str) -> bool:
        return self.sandbox.account.works(key_hash)

    def creates(self) -> int:
        return self.sandbox.calls.count("openrouter", "POST", "*/keys")

    def reject_next_create(self) -> None:
        self.inject(Fault(kind=FaultKind.ERROR, status=403, method="POST"))

    def limit_next_write(self, retry_after: int) -> None:
        self.inject_into_next_write(kind=FaultKind.RATE_LIMIT, retry_after=retry_after)

    def lose_next_request(self) -> None:
        self.inject_into_next_write(kind=FaultKind.CUT)

    def lose_next_response(self) -> None:
        self.inject_into_next_write(kind=FaultKind.CUT, effect=True)

    def lose_responses(self) -> None:
        self.inject(Fault(kind=FaultKind.CUT, effect=True, reset=True, count=None))

    def fail_reads(self) -> None:
        self.inject(Fault(kind=FaultKind.ERROR, status=503, method="GET", count=None))

    def clear_faults(self) -> None:
        self.sandbox.faults.clear()

    def revoke_management_key(self) -> None:
        self.sandbox.account.set_deleted(Secret(self.sandbox.management_key).sha256())

    def inject(self, fault: Fault) -> None:
        self.sandbox.faults.clear()
        self.sandbox.faults.add(fault)

    def inject_into_next_write(self, **fault: Any) -> None:
        """Replace the sandbox's faults with one rule for each HTTP method that writes."""
        self.sandbox.faults.clear()
        for method in WRITES:
            self.sandbox.faults.add(Fault(**fault, method=method))


class TestTheAdapterOnTheSandbox(KeyIssuerContract):
    @pytest.fixture
    def bench(self) -> Iterator[KeyIssuerBench]:
        clock = ManualClock(may_sleep=True)
        with Sandbox(with_vault=False, now=clock.now, organization_id="org") as sandbox:
            settings = OpenRouterSettings(
                base_url=sandbox.openrouter_url,
                timeout=timedelta(seconds=20),
                retry_wait=timedelta(0),
            )
            issuer = OpenRouterIssuer(settings, lambda: Secret(sandbox.management_key), clock)
            yield SandboxBench(issuer, sandbox, clock)
            issuer.close()

    def test_guardrails_are_read_to_the_last_page(self, bench: SandboxBench) -> None:
        """Deleted keys are filtered out after pagination, so a short page may not be the last."""
        account, key = bench.sandbox.account, f"Bearer {bench.sandbox.management_key}"
        hashes = [account.create_key(key, {"name": "x"})["data"]["hash"] for _ in range(250)]
        guardrail = Attachment(AttachmentKind.GUARDRAIL, account.add_guardrail(*hashes))
        for key_hash in hashes[:150]:
            account.set_deleted(key_hash)
        attachments = bench.issuer.attached(AttachmentKind.GUARDRAIL, None, 5.0)
        assert attachments == {candidate_hash: {guardrail} for candidate_hash in hashes[150:]}

    def test_a_full_list_says_so(self, bench: SandboxBench) -> None:
        account, key = bench.sandbox.account, f"Bearer {bench.sandbox.management_key}"
        hashes = [account.create_key(key, {"name": "x"})["data"]["hash"] for _ in range(101)]
        place = bench.create_attachment(AttachmentKind.PROVIDER_KEY, *hashes[:100])
        with pytest.raises(RejectedError, match="100 keys"):
            bench.issuer.attach(hashes[100], place, 5.0)
        account.set_deleted(hashes[0])
        bench.issuer.attach(hashes[100], place, 5.0)
        assert set(account.listed_in("/byok", place.id) or ()) == set(hashes[1:])
