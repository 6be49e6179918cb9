"""Exported names keep the parameters and the public members that they had in each release."""

from __future__ import annotations

from collections import defaultdict
from contextlib import closing
from dataclasses import is_dataclass, replace
from importlib import import_module
from itertools import takewhile

import pytest

from rotator import __version__
from rotator.wiring import Services, create_runtime
from rotator.wiring.runtime import ReadOnlyAuditSink
from tests.compatibility.signatures import (
    accepts_every_call,
    find_breaks,
    format_parameters,
    parse_parameters,
    read_record,
)

RECORD = read_record()

KNOWN_BREAKS = {
    "One signature cannot show several forms of a constructor. The tests below call each form.": {
        "0.4.0": "wiring.Services",
        "0.5.0": "wiring.Runtime wiring.Services",
    },
    "Later releases use the positions from the sixth on differently. Calls by name work.": {
        "0.1.0": "adapters.vault.VaultSettings",
        "0.2.0": "adapters.vault.VaultSettings",
    },
    "These were parts of the first web server and daemon, and have no counterpart.": {
        "0.1.0": """
            daemon.Workers daemon.served web.Answer web.Answers web.Busy web.Process web.Role
            web.Source web.Vitals web.WebServer wiring.build
        """,
    },
    "The client, and no longer each login class, renews tokens and paces logins.": {
        "0.1.0": "adapters.vault.Unwrapping.unwrap adapters.vault.Login.stamp "
        + " ".join(
            f"adapters.vault.{login}.{member}"
            for login in ("AppRoleAuth", "CertAuth", "JwtAuth", "Login", "TokenAuth")
            for member in ("acquire", "pace", "patience", "renew")
        ),
    },
    "The parameter is a connection now, instead of a function that opens one.": {
        "0.1.0": """
            adapters.vault.AppRoleAuth.log_in adapters.vault.CertAuth.log_in
            adapters.vault.JwtAuth.log_in
        """,
    },
    "By 0.5.0, these needed other internal objects, or had lost a parameter for tests.": {
        "0.1.0": """
            adapters.audit.FileAuditTrail adapters.audit.StreamAuditTrail adapters.vault.TokenFacts
            adapters.vault.VaultClient adapters.vault.VaultClient.call config.Config daemon.Daemon
            daemon.Passes daemon.run_once daemon.supervise web.AuditRecorder wiring.ManagementKey
            wiring.Services wiring.Services.announce wiring.Services.say_goodbye wiring.connect
        """,
        "0.2.0": """
            config.Config daemon.Notifications daemon.Passes daemon.State daemon.supervise
            wiring.Services wiring.connect
        """,
        "0.3.0": "adapters.vault.VaultClient daemon.State daemon.tell_people",
    },
    "These belonged to mechanisms that were replaced by 0.5.0, such as the leader's lease.": {
        "0.1.0": """
            adapters.audit.FileAuditTrail.reopen adapters.audit.StreamAuditTrail.close
            adapters.audit.StreamAuditTrail.reopen
            adapters.vault.VaultSettings.base_url config.DaemonConfig config.DaemonConfig.lease
            daemon.Daemon.add_duty daemon.Daemon.broken daemon.Daemon.config daemon.Daemon.hear
            daemon.Daemon.heartbeat_age daemon.Daemon.holder daemon.Daemon.reload_error
            daemon.Daemon.reloads daemon.Daemon.reports daemon.Daemon.run daemon.Daemon.status
            daemon.Daemon.take_role daemon.Daemon.world daemon.Passes.foreign daemon.Signals.wake
            web.AuditRecorder.before web.AuditRecorder.on_resync web.AuditRecorder.refused
            web.AuditRecorder.state web.AuditRecorder.written wiring.Services.reopen
        """,
        "0.2.0": "daemon.Notifications.hear web.AuditRecorder.listen",
    },
}
"""By reason, the entries that this version lacks, under the first release that had each entry.

Do not extend this list: keep the old parameter or member beside the new one.
"""


def test_every_released_signature_and_member_still_exists():
    breaks = {
        (release, broken.removeprefix("rotator."))
        for release, names in RECORD.items()
        for name, endings in names.items()
        for broken in find_breaks(name, endings)
    }
    known = {
        (release, name)
        for releases in KNOWN_BREAKS.values()
        for release, names in releases.items()
        for name in names.split()
    }
    assert sorted(breaks - known) == [], "see fixtures/signatures.json for the released form"
    assert sorted(known - breaks) == [], "these work again, so remove them from KNOWN_BREAKS"


def test_fields_that_exported_classes_gained_after_0_7_0_are_keyword_only():
    """A new positional field would fix the order of the fields for all later releases."""

    def list_positions(text):
        parameters = parse_parameters(text).parameters.values()
        return {field.name for field in parameters if field.kind < field.KEYWORD_ONLY}

    released = defaultdict(set)
    for release in takewhile(lambda release: release != "0.8.0", RECORD):
        for name, endings in RECORD[release].items():
            module, _, attribute = name.rpartition(".")
            value = getattr(import_module(module), attribute, None)
            if is_dataclass(value) and endings[0].startswith("("):
                released[value] |= list_positions(endings[0])
    added = {
        f"{value.__name__}.{name}"
        for value, positions in released.items()
        for name in list_positions(format_parameters(value)) - positions
    }
    # 0.7.0 had these fields, but did not export their classes.
    assert added == {"TokenLogin.advice", "WebRequest.authorization"}


def test_the_latest_release_is_recorded():
    assert __version__ in RECORD


@pytest.mark.parametrize(
    ("released", "current", "is_compatible"),
    [
        ("(a, b=)", "(a=, b=, c=, *, d=)", True),
        ("(*, a, b=)", "(b=, *, a)", True),
        ("(a, /)", "(b)", True),
        ("(*a, **b)", "(*c, **d)", True),
        ("", "(a)", True),
        ("(a)", "", False),
        ("(a)", "(b)", False),
        ("(a, b)", "(b, a)", False),
        ("(a, b=)", "(a, c=, b=)", False),
        ("(a, b=)", "(a, b)", False),
        ("(a, b=)", "(a, *, b=)", False),
        ("(a)", "(a, /)", False),
        ("(a)", "(a, *, b)", False),
        ("(*, a=)", "()", False),
        ("(**a)", "()", False),
    ],
)
def test_a_signature_is_compatible_only_if_every_released_call_binds(
    released, current, is_compatible
):
    assert accepts_every_call(released, current) is is_compatible


@pytest.mark.table
@pytest.mark.parametrize("by_name", [True, False], ids=["by name", "by position"])
@pytest.mark.parametrize("with_optional", [True, False], ids=["all", "required"])
@pytest.mark.parametrize(
    ("release", "store"),
    [
        ("0.4.0", "stand"),
        ("0.5.0", "stand"),
        ("0.5.0", "embedded"),
        ("0.6.0", "stand"),
        ("0.6.0", "embedded"),
    ],
)
def test_a_runtime_is_built_with_the_arguments_of_each_release(
    request, release, store, with_optional, by_name
):
    stand = request.getfixturevalue(store)
    assert stand.call("run", "--once").exit_code == 0
    parameters = parse_parameters(RECORD[release]["rotator.wiring.Services"][0]).parameters
    with closing(create_runtime(stand.config(), mode="status")) as original:
        parts = {
            name: getattr(original, name)
            for name, parameter in parameters.items()
            if with_optional or parameter.default is parameter.empty
        }
        parts["audit"] = ReadOnlyAuditSink()

        runtime = Services(**parts) if by_name else Services(*parts.values())

        assert [name for name in parts if getattr(runtime, name) is not parts[name]] == []
        assert vars(runtime.backend) == vars(original.backend)
        context, (target,) = runtime.load_targets(runtime.context())
        assert context.secrets.read(target.secret.path).version == 1
        runtime.close()


def test_a_runtimes_vault_client_can_be_replaced_as_in_0_5_0(stand):
    with (
        closing(create_runtime(stand.config(), mode="status")) as first,
        closing(create_runtime(stand.config(), mode="status")) as second,
    ):
        assert replace(first, vault=second.vault).vault is second.vault
        assert replace(first, database=None).vault is first.vault
        assert replace(first, holder="other").backend is first.backend


def test_a_runtime_rejects_wrong_arguments(stand):
    with closing(create_runtime(stand.config(), mode="status")) as runtime:
        start = (runtime.config, runtime.mode, runtime.clock, runtime.vault, None)
        with pytest.raises(TypeError, match="missing"):
            Services(*start)
        with pytest.raises(TypeError, match="multiple values"):
            Services(*start, mode="run")
        with pytest.raises(TypeError, match="too many"):
            Services(*start, *[None] * 20)


@pytest.mark.parametrize(
    ("store", "table", "title"),
    [("stand", "vault", "Vault"), ("embedded", "store", "the embedded store")],
)
def test_each_store_configuration_has_its_title(request, store, table, title):
    assert getattr(request.getfixturevalue(store).config(), table).title == title
