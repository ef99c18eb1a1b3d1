#!/bin/sh
set -eu
fleetbox exec client -- ping -c 1 -W 30 web
fleetbox net partition web / client
# Negate in the guest, so that an unreachable VM still fails the test.
fleetbox ssh client '! ping -c 1 -W 2 web'
fleetbox net heal web
fleetbox wait client --command 'ping -c 1 -W 2 web'
