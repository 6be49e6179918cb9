"""The embedded store: both store ports in one directory, as an alternative to Vault.

::

    DIR/rotator.db            every version of every secret and state document (SQLite)
    DIR/rotator.lock          empty; locked by every process that uses the store
    DIR/secret/billing.env    the current version of the secret ``secret/billing``

`store` builds the store from its settings, `database` runs transactions, `versions` has the
versioning that both ports share, `files` replaces files atomically, and `secret_store` keeps each
file and the database in agreement. `backup` and `restore` copy the database out of the store and
back, and `lock` keeps a restore exclusive.
"""
