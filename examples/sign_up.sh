#!/bin/sh
# Adds a customer through Vault's HTTP API, and waits for the key: ./sign_up.sh acme
# `rotator vault-policy --sign-up customers` prints the policy for VAULT_TOKEN. Requires curl and jq.
set -eu
name=$1
case $name in
    "" | [!A-Za-z0-9]* | *[!A-Za-z0-9_.@+-]*)
        echo "a name has letters, digits and _ . @ + -, and begins with a letter or a digit" >&2
        exit 2 ;;
esac

vault() {  # pass the token through a pipe, because every local user can read arguments
    printf 'X-Vault-Token: %s' "$VAULT_TOKEN" | curl --fail --silent --show-error -H @- "$@"
}

add() {
    vault -X PATCH -H "Content-Type: application/merge-patch+json" "$VAULT_ADDR/v1/secret/data/customers" \
          -d "$(jq -n --arg name "$name" --argjson options "$1" '{$options, data: {($name): {}}}')" > /dev/null
}

# Send no settings, so that a new customer gets the group's defaults and a suspended customer stays
# suspended. If Vault requires check-and-set, retry with the list's current version.
add '{}' 2> /dev/null || add "$(vault "$VAULT_ADDR/v1/secret/metadata/customers" | jq '{cas: .data.current_version}')"

# Wait for the secret, which normally takes two of the daemon's heartbeats. For a returning customer,
# the secret already exists, so this can finish before the new key is in it.
vault --retry 60 --retry-delay 1 --retry-all-errors "$VAULT_ADDR/v1/secret/metadata/customer-keys/$name" > /dev/null
echo "the key of $name is in secret/customer-keys/$name"
