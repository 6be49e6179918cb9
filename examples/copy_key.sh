#!/bin/sh
# Copies a new key to a hosting platform that cannot read Vault. rotator calls it as a hook:
#
#   [[hook]]
#   on = "published"
#   targets = ["billing-api"]
#   call = ["/etc/rotator/copy_key.sh", "/etc/rotator/copy_key.conf"]
#
# rotator does not pass secrets to hooks, so copy_key.conf must set these variables:
#
#   VAULT_ADDR           the address of Vault
#   ROLE_ID, SECRET_ID   an AppRole that can read secret/data/apps/billing
#   PLATFORM             the URL of the variable on the hosting platform
#   PLATFORM_TOKEN       the token for the platform's API
#
# If the copy fails, `rotator status` shows the script's last line of output. Requires curl and jq.
set -eu
. "$1"

ask() {  # pass secrets on standard input, because every local user can read arguments
    who=$1 && shift
    answer=$(curl --silent --show-error --fail --max-time 9 "$@" 2>&1) || {
        echo "$who: ${answer#curl: (*) }" >&2
        exit 1
    }
}

ask "login to Vault" --data @- "$VAULT_ADDR/v1/auth/approle/login" <<END
{"role_id": "$ROLE_ID", "secret_id": "$SECRET_ID"}
END
# Vault's API needs data/ after the mount: secret/data/apps/billing.
ask "Vault" --header @- "$VAULT_ADDR/v1/${ROTATOR_SECRET%%/*}/data/${ROTATOR_SECRET#*/}" <<END
X-Vault-Token: $(printf %s "$answer" | jq -r .auth.client_token)
END
key=$(printf %s "$answer" | jq -er --arg field "$ROTATOR_FIELD" '.data.data[$field]') || {
    echo "Vault: $ROTATOR_SECRET has no field $ROTATOR_FIELD" >&2
    exit 1
}
ask "hosting platform" --request PUT --config - "$PLATFORM" <<END
header = "Authorization: Bearer $PLATFORM_TOKEN"
header = "Content-Type: application/json"
data = "{\"value\": \"$key\"}"
END
