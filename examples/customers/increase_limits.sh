#!/bin/bash
# Gives every customer who has a limit $10 more until Friday. A customer who already has a temporary
# increase keeps its end date. Needs jq.
set -euo pipefail

arguments='.members[] | select(.limit | numbers)
  | "\(.name) --limit \(.limit + 10) --until \(.raised_until[:10] // "friday")"'
rotator customer list --json | jq -r "$arguments" | xargs -r -L1 rotator customer set
