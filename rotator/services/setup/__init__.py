"""What `init` and `add` share: the operator's credentials, the store and a first configuration."""
