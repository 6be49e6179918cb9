import pytest

from tests.integration.health.harness import Unattended


@pytest.fixture
def unattended(request, receiver, monkeypatch, fixed_date):
    """A function that builds an installation. `store` names the fixture of its stand."""

    def build(mode, store="embedded", **options):
        return Unattended(request.getfixturevalue(store), receiver, monkeypatch, mode, **options)

    return build
