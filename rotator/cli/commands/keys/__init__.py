"""``rotator keys``: list all keys of the account, and disable, enable or limit an unmanaged key."""
