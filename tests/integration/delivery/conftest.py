import pytest

from rotator.adapters.clock import SystemClock
from tests.support.scenarios.application import Application


@pytest.fixture
def app(embedded, monkeypatch):
    """An application whose imported key has been used, and a clock that `app.wait` advances."""
    monkeypatch.setattr(SystemClock, "now", lambda _: embedded.times())
    app = Application(embedded)
    app.use(app.first)
    return app
