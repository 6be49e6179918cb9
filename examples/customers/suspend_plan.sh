#!/bin/bash
# Suspends every active customer on the plan "free", and saves their ids in suspended.txt. Needs jq.
# To undo the suspensions, run `xargs rotator customer resume < suspended.txt`.
set -euo pipefail

ids='.members[] | select(.plan == "free" and .state == "active") | .name'
rotator customer list --json | jq -r "$ids" > suspended.txt
xargs -r rotator customer suspend --yes < suspended.txt
