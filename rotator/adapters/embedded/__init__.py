"""The embedded store: both store ports in one directory, as an alternative to Vault.

::

    DIR/rotator.db            every version of every secret and state document (SQLite)
    DIR/secret/billing.env    the current version of the secret ``secret/billing``

`database` runs transactions, `versions` has the versioning that both ports share, `files` replaces
files atomically, and `secret_store` keeps each file and the database in agreement.
"""
