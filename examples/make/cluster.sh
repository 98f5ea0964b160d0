#!/bin/sh
# Runs a shell with one line of a recipe on the cluster. cluster.mk calls this script.
#
# MAKEFLAGS has the variables of the command line, which a make in that line needs. That make has one slot, and cannot reach
# our jobserver. Add `-e NAME` for each exported variable.
flags=$(printf '%s' "${MAKEFLAGS-}" | sed -E '1s/(^| )-j[0-9]*( |$)/ /; 1s/ --jobserver-[^ ]*//')
exec flockwork run --sync -e "MAKEFLAGS=$flags" -- "$@"
