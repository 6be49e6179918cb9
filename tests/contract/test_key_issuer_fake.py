"""The OpenRouter fake fulfills the `KeyIssuer` contract."""

import uuid
from datetime import datetime, timedelta

import pytest

from rotator.core.keys.attachments import Attachment, AttachmentKind
from rotator.ports import KeyIssuer
from tests.contract.key_issuer_contract import KeyIssuerBench, KeyIssuerContract
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.faults import Faults, Kind, next_write
from tests.support.fakes.issuer import FakeAccount, FakeIssuer
from tests.support.scenarios.delays import measured_profile


class FakeBench:
    """`KeyIssuerBench` over the fake."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.faults = Faults(self.clock.now, self.clock.sleep)
        self.account = FakeAccount(self.clock.now, workspaces=set())
        self.issuer: KeyIssuer = FakeIssuer(self.account, self.faults)

    @property
    def now(self) -> datetime:
        return self.clock.now()

    def advance(self, span: timedelta) -> None:
        self.clock.advance(span)

    def workspace(self) -> str:
        workspace_id = str(uuid.uuid4())
        assert self.account.workspaces is not None
        self.account.workspaces.add(workspace_id)
        return workspace_id

    def create_attachment(self, kind: AttachmentKind, *hashes: str) -> Attachment:
        place = Attachment(kind, str(uuid.uuid4()))
        if kind.is_allowlist:
            self.account.lists[place] = frozenset(hashes)
        elif kind.is_policy:
            self.account.policies[place] = frozenset(hashes)
        return place

    def deny_permission(self, kind: AttachmentKind) -> None:
        self.account.withheld.add(kind)

    def delete_default_workspace(self) -> None:
        self.account.has_default = False

    def enforce_max_lifetime(self, longest: timedelta) -> None:
        self.account.max_lifetime = longest

    def disable_manually(self, key_hash: str) -> None:
        self.account.set_disabled(key_hash, disabled=True)

    def delete_manually(self, key_hash: str) -> None:
        self.account.remove(key_hash)

    def use(self, key_hash: str) -> None:
        self.account.use(key_hash)

    def apply_measured_profile(self) -> None:
        self.account.deviations = measured_profile()

    def accepts_completions(self, key_hash: str) -> bool:
        return self.account.accepts(key_hash)

    def creates(self) -> int:
        return self.faults.calls.count("openrouter.create")

    def reject_next_create(self) -> None:
        self.faults.choose = next_write(Kind.FORBIDDEN)

    def limit_next_write(self, retry_after: int) -> None:
        assert retry_after == 7, "the delay of the fake is fixed"
        self.faults.choose = next_write(Kind.LIMITED)

    def lose_next_request(self) -> None:
        self.faults.choose = next_write(Kind.NO_EFFECT_LOST)

    def lose_next_response(self) -> None:
        self.faults.choose = next_write(Kind.ANSWER_LOST)

    def lose_responses(self) -> None:
        self.faults.choose = lambda *_: Kind.UNSETTLED

    def fail_reads(self) -> None:
        self.faults.choose = lambda _service, _name, is_write: None if is_write else Kind.ERROR

    def clear_faults(self) -> None:
        self.faults.choose = lambda *_: None

    def revoke_management_key(self) -> None:
        self.account.manages = False


class TestTheFakeIssuer(KeyIssuerContract):
    @pytest.fixture
    def bench(self) -> KeyIssuerBench:
        return FakeBench()
