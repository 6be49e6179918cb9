#!/bin/bash
# Writes each customer's id and key from Vault to keys.csv. Needs jq and the vault command.
# The file contains working keys, so delete it after use.
set -euo pipefail

umask 077
ids=$(vault kv list -format=json secret/customer-keys | jq -r '.[]')
for id in $ids; do
  echo "$id,$(vault kv get -field=OPENROUTER_API_KEY "secret/customer-keys/$id")"
done > keys.csv
