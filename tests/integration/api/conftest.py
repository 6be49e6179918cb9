from contextlib import ExitStack, contextmanager

import httpx
import pytest

from rotator.secret import Secret
from rotator.services.run.daemon import _create_api
from rotator.web.app import WebApp
from rotator.web.audit_recorder import AuditRecorder
from rotator.web.server import open_listener, run_server_thread
from tests.integration.api.backend import API, READER, SHOP, TOKEN, Backend
from tests.support.daemon.harness import running, wait_until_resynced


@contextmanager
def _run_daemon(stand):
    with running(stand) as daemon, open_listener("127.0.0.1", 0) as listener:
        wait_until_resynced(daemon)
        state, wakeup = daemon.state, daemon.customer_wakeup
        app = WebApp(
            state,
            AuditRecorder(state.context.audit, state.clock),
            host="",
            page=False,
            token=lambda: Secret(READER),
            wake=wakeup.request,
            refresh=wakeup.refresh,
        )
        api = _create_api(daemon._runtime, daemon, lambda: Secret(READER))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with (
            run_server_thread(app, listener, api),
            httpx.Client(base_url=url, timeout=120) as client,
        ):
            yield Backend(stand, daemon, client)


@pytest.fixture
def start(request, fixed_date, monkeypatch):
    """Return a function that starts a daemon without timers, so that only requests cause changes."""
    stand = request.getfixturevalue(getattr(request, "param", "stand"))
    monkeypatch.setenv("API_TOKEN", TOKEN)
    stand.environment["API_TOKEN"] = TOKEN
    monkeypatch.setattr("rotator.daemon.loop.Daemon._schedule_periodic_jobs", lambda _: None)
    # A busy machine must not turn a 200 into a 202.
    monkeypatch.setattr("rotator.web.api.handlers._READ_SECONDS", 60)
    monkeypatch.setattr("rotator.web.api.handlers.WRITE_SECONDS", 60)
    monkeypatch.setattr("rotator.daemon.customer_wakeup._MAX_SEARCH_SECONDS", 60)
    monkeypatch.setattr("rotator.web.api.app._MAX_SECONDS", 90)
    monkeypatch.setattr("rotator.web.server.MAX_WAIT_SECONDS", 60)
    monkeypatch.setattr("rotator.web.server.MAX_CONNECTION_SECONDS", 120)
    with ExitStack() as stack:

        def start_daemon(groups=SHOP, api=API, targets=()):
            stand.write(targets, more=groups + api)
            return stack.enter_context(_run_daemon(stand))

        yield start_daemon


@pytest.fixture
def api(start):
    return start()
