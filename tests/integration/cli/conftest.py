import pytest

from tests.support.schedulers import FakeMachine


@pytest.fixture
def machine(tmp_path, monkeypatch) -> FakeMachine:
    return FakeMachine(tmp_path, monkeypatch)
