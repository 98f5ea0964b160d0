#!/bin/sh
# Runs a shell with one line of a recipe on the cluster. cluster.mk calls this script.
#
# MAKEFLAGS has the variables of the command line, which a make in that line needs. Add `-e NAME` for each exported variable.
MAKEFLAGS=${MAKEFLAGS-} exec flockwork run --sync -e MAKEFLAGS -- "$@"
