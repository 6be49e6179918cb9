"""Ledger edits: frozen values whose pure `apply` method returns the changed ledger.

After a check-and-set conflict, an edit is applied again to the newer version of the ledger. An edit
therefore describes a change instead of carrying a whole ledger, so that it preserves concurrent
changes such as an operator's hold.

An edit that releases the claim may be written only by the claim's holder, or by the process that
took the claim over. Each edit's `audit_name` is the released value of `change` in its
`ledger.change` audit event, and must not change.
"""

from rotator.core.ledger.edits.base import *
from rotator.core.ledger.edits.claims import *
from rotator.core.ledger.edits.fields import *
from rotator.core.ledger.edits.leaks import *
from rotator.core.ledger.edits.retiring import *
from rotator.core.ledger.edits.served import *
from rotator.core.ledger.edits.target import *
