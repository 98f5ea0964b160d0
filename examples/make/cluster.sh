#!/bin/sh
# Runs a shell with one line of a recipe on the cluster. cluster.mk calls this script.
#
# The line gets the variables of make's command line, and those that the Makefile exports. Before version 4.4, make exports
# nothing to $(shell ...), so CLUSTER_INHERITED is missing there.
set -- -- "$@"
if [ -n "${CLUSTER_INHERITED+set}" ]; then
    # shellcheck disable=SC2013 # these names have no blanks
    for cluster_name in $(awk 'BEGIN { for (name in ENVIRON) if (name ~ /^[A-Za-z_][A-Za-z0-9_]*$/) print name }'); do
        case " $CLUSTER_INHERITED " in *" $cluster_name "*) continue ;; esac
        # make, the shell and awk set these themselves.
        case $cluster_name in
        CLUSTER_INHERITED | FLOCKWORK_* | MAKEFLAGS | MFLAGS | MAKE_TERM* | SHELL | PWD | OLDPWD | SHLVL | _ | AWK*PATH) ;;
        *) set -- -e "$cluster_name" "$@" ;;
        esac
    done
fi
# A make in that line needs MAKEFLAGS. That make has one slot, and cannot reach our jobserver.
cluster_flags=$(printf '%s' "${MAKEFLAGS-}" | sed -E '1s/(^| )-j[0-9]*( |$)/ /; 1s/ --jobserver-[^ ]*//')
exec flockwork run --sync -e "MAKEFLAGS=$cluster_flags" "$@"
