#!/bin/bash
# Writes each customer's id and key from Vault to keys.csv. Needs jq and the vault command.
# The file contains working keys, so delete it after use.
set -euo pipefail

umask 077
ids=$(vault kv list -format=json secret/customer-keys | jq -r '.[]')
status=0
for id in $ids; do
  # The secret of a customer who has ended has no key, which is not an error.
  if key=$(vault kv get -format=json "secret/customer-keys/$id" | jq -r '.data.data.OPENROUTER_API_KEY // ""'); then
    echo "$id,$key"
  else
    echo "failed to read the key of $id, so keys.csv omits that customer" >&2
    status=1
  fi
done > keys.csv
exit $status
