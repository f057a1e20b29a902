#!/bin/sh
# Load the current release again, to apply a change of worker.env or of a library.
# `systemctl reload fleet-worker` runs it as root, with the worker's directory and variables.
#
# That needs an operator's certificate, which the worker's account must not have. On a master's machine, root can read
# the CA's key anyway, so it issues one for the occasion, and no operator's key stays on the disk. Only the worker's
# account imports the app, in a process that cannot read that key.
set -eu

clusterctl=/opt/fleet-coordinator/current/bin/clusterctl
authority=/var/lib/fleet-master/certificates
certificates=/etc/fleet-coordinator/operator

if [ ! -d "$certificates" ]; then
    if [ ! -e "$authority/authority.key" ]; then
        echo "this machine has no master, and no operator's certificate in $certificates;" \
            "run \`clusterctl releases reload\` elsewhere, or see tools/docs/deploy/machines.md" >&2
        exit 1
    fi
    certificates=$(mktemp -d -p /run)
    trap 'rm -r "$certificates"' EXIT
    trap 'exit 1' INT TERM
    "$clusterctl" --certificate-directory "$authority" certs issue \
        --role operator --id systemctl-reload --to "$certificates" >/dev/null
fi
"$clusterctl" --certificate-directory "$certificates" releases reload --for-worker "$WORKER_AGENT_ID" --rehearse-as fleet-worker
