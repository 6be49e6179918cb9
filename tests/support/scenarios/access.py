"""Custom management keys for the sandbox's `account.access`."""

from rotator.sandbox.openrouter import Resource
from tests.support.docs.markdown import part


def custom(*, without=(), read_only=()):
    """Return the grants of a Custom key that may do everything else. Name resources as the console does."""
    grants = dict.fromkeys(Resource, "Read & Write")
    grants |= dict.fromkeys(map(Resource, read_only), "Read Only")
    return {name: grant for name, grant in grants.items() if name not in map(Resource, without)}


def documented_grants(*, uses_allowlists=True):
    """Return the grants of the Custom key that the manual's table describes."""
    rows = part("docs/security.md", "| resource | access |").splitlines()[2:]
    grants = {}
    for resource, access in ([cell.strip() for cell in row.split("|")[1:3]] for row in rows):
        writes = access.startswith("Read & Write") or ("Read & Write" in access and uses_allowlists)
        grants[Resource(resource)] = "Read & Write" if writes else "Read Only"
    return grants
