# Runs each line of each recipe on the cluster. Copy this file and cluster.sh beside your Makefile, and run:
#
#     make -j 40 -f Makefile -f cluster.mk
#
# make calls `$(SHELL) $(.SHELLFLAGS) LINE`. With the script in front of the flags, the Makefile keeps its own shell and flags.
# make expands both variables below for each target, which can have a SHELL and variables of its own. A SHELL such as python3
# cannot read the script, so its recipes run on this machine.
cluster_script := $(dir $(lastword $(MAKEFILE_LIST)))cluster.sh
$(eval .SHELLFLAGS = $$(if $$(filter sh bash dash ksh zsh,$$(notdir $$(SHELL))),$$(cluster_script) $$(SHELL)) $(value .SHELLFLAGS))

# The variables that make has only inherited from your shell stay here, as with `flockwork run`.
export CLUSTER_INHERITED = $(foreach name,$(.VARIABLES),$(if $(findstring environment,$(origin $(name))),$(name)))
