#!/bin/sh
# Adds a customer through Vault's HTTP API, and waits for the key: ./sign_up.sh acme [PLAN]
# `rotator vault-policy --sign-up customers` prints the policy for VAULT_TOKEN. Requires curl and jq.
#
# With ALLOWANCES_TOKEN (and ROTATOR_URL), the script asks the daemon what became of the sign-up, and
# lets a customer who has ended return. Without it, the script can confirm only a new customer.
#
# For a login such as auth0|123, use its hash as the id:
#   ./sign_up.sh "$(printf %s 'auth0|123' | sha256sum | cut -c 1-32)"
set -eu
name=$1
plan=${2:-}
case $name in
    "" | [!A-Za-z0-9]* | *[!A-Za-z0-9_.@+-]*)
        echo "an id has letters, digits and _ . @ + -, and begins with a letter or a digit:" \
             "for any other login, use its hash, as the top of $0 shows" >&2
        exit 2 ;;
esac

fail() {
    echo "failed to sign up $name: $1" >&2
    exit 1
}

vault() {  # pass the token through a pipe, because every local user can read arguments
    printf 'X-Vault-Token: %s' "$VAULT_TOKEN" | curl --fail --silent --show-error -H @- "$@"
}

patch() {
    vault -X PATCH -H "Content-Type: application/merge-patch+json" "$VAULT_ADDR/v1/secret/data/customers" \
          -d "$(jq -n --arg name "$name" --argjson settings "$1" --argjson options "$2" '{$options, data: {($name): $settings}}')"
}

# Writes settings, and remembers the list's new version. Vault may require check-and-set.
save() {
    written=$(patch "$1" '{}' 2> /dev/null || {
        metadata=$(vault "$VAULT_ADDR/v1/secret/metadata/customers") &&
            patch "$1" "$(printf %s "$metadata" | jq '{cas: .data.current_version}')"
    }) || fail "cannot write the customer list. After a 403, check VAULT_TOKEN. After a 404, run rotator, which creates the list"
    version=$(printf %s "$written" | jq .data.version)
}

# Makes the daemon apply our write, and waits until the key works. Fails with the daemon's message.
ask_rotator() {
    for _ in $(seq 120); do
        response=$(printf 'Authorization: Bearer %s' "$ALLOWANCES_TOKEN" |
                   curl --silent --show-error --max-time 5 --write-out '%{http_code}' -H @- \
                        "${ROTATOR_URL:-http://127.0.0.1:9464}/allowances/customers/$name?list_version=$version") ||
            fail "the entry is written, but rotator does not respond at ROTATOR_URL"
        status=${response%???}
        [ "$response" != "${status}401" ] || fail "the entry is written, but rotator rejects ALLOWANCES_TOKEN"
        case $response in
            "{"*) ;;
            *404 | *421) fail "the entry is written, but ROTATOR_URL does not serve /allowances: set http.allowances, and restart the daemon" ;;
        esac
        reason=$(printf %s "$status" | jq -r "select(.list_version >= $version) | .problem.reason" 2> /dev/null) || reason=
        case $reason in
            null) return ;;
            entry_overridden) echo "$reason: $(printf %s "$status" | jq -r .problem.message)"; return ;;  # the key works
            # A returning customer, never a suspended one, who must not get the cancelled plan back for free.
            ended) save "$(jq -n --arg plan "${plan:-default}" '{state: "active", $plan}')" ;;
            "" | being_created | being_disabled) ;;
            *) fail "$reason: $(printf %s "$status" | jq -r .problem.message)" ;;
        esac
        sleep 1
    done
    fail "no key after two minutes. rotator's last response was: $status"
}

key_secret=$VAULT_ADDR/v1/secret/metadata/customer-keys/$name
is_known=$(vault "$key_secret" > /dev/null 2>&1 && echo yes || true)

# Send no state, so that a suspended customer stays suspended.
save "$(jq -n --arg plan "$plan" 'if $plan == "" then {} else {$plan} end')"

if [ -n "${ALLOWANCES_TOKEN:-}" ]; then
    ask_rotator
elif [ -n "$is_known" ]; then
    fail "the entry is written, but this existing customer may be suspended or ended: set ALLOWANCES_TOKEN to find out"
else
    vault --retry 60 --retry-delay 1 --retry-all-errors "$key_secret" > /dev/null 2>&1 ||
        fail "no key after a minute: set ALLOWANCES_TOKEN, or run \`rotator status\`, to find out why"
fi
echo "the key of $name is in secret/customer-keys/$name"
