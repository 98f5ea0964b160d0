#!/bin/sh
# Usage: WEBHOOK=URL schedule.sh NODE FOLDER
# Converts the new files of FOLDER each night, and reports failures. Run it on the machine of NODE, which has the folder.
set -eu
folder=$(realpath "$2")
cd "$(dirname "$0")"
# --on-failure would report only the first of several bad nights.
flockwork submit --name nightly --cron '30 2 * * *' --time-zone UTC --require "node=$1" \
    --in convert.sh --env WEBHOOK --on-end ./notify.sh -- ./convert.sh "$folder"
