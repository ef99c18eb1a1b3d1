#!/bin/sh
# Starts a web server on the VM "web".
set -eu
fleetbox cp site web:/var/tmp/
fleetbox exec -u root web -- systemd-run -q --unit site python3 -m http.server -d /var/tmp/site 8080
fleetbox wait web --http 8080
