# shellcheck shell=bash disable=SC2016 source-path=SCRIPTDIR
# Compares what Compose services see with docker/expected. With the argument `docker`, it checks that file against Docker.
. "$(dirname "$0")/expect.sh"
if [ "$(id -u)" != 0 ]; then
    echo 'skipped: only root can give files to other users'
    exit
fi

umask 022
cp -r --no-preserve=mode "$JOURNEYS/docker/." .
mkdir config
echo hidden | tee config/key >password
chmod 600 config/key password
chown 4242 config
echo "TOKEN='from \$dotenv'" >.env

if [ "${1:-}" = docker ]; then
    docker load -q -i "$TEST_ARCHIVES/tools.tar"
    IMAGE=tools:test docker-compose up --wait
    bash observe.sh docker >seen
else
    export IMAGE=$TEST_ARCHIVES/tools.tar
    # The VMs also have IPv6 addresses, which must not lead around the networks. Other names go to the VM's server.
    exits 0 fleetbox test --strict --compose compose.yaml -- bash -ec '
        address=$(fleetbox ssh my_db "hostname -I | grep -o \"fd[0-9a-f:]*\"")
        fleetbox container exec app wget -qO- "http://[$address]/data/seed"
        fleetbox container exec locked sh -c "! timeout 5 wget -qO- http://[$address]/data/seed"
        fleetbox container exec app nslookup -type=a host.fleetbox.internal
        bash observe.sh fleetbox >seen'
    prints '`logging` is ignored'
    sed -i -f differences.sed expected
fi
diff -u expected seen
