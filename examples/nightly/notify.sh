#!/bin/sh
# Posts the end of the output of a failed run to the URL in WEBHOOK. It runs on any node.
[ "$FLOCKWORK_HOOK_STATE" = failed ] || exit 0
printenv FLOCKWORK_HOOK_NAME FLOCKWORK_HOOK_REASON FLOCKWORK_HOOK_OUTPUT | curl -fsS --retry 5 --data-binary @- "$WEBHOOK"
