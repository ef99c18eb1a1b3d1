# shellcheck shell=bash
# Prints what the services of compose.yaml see. The argument says who runs them: docker or fleetbox.
set -euo pipefail
if [ "$1" = docker ]; then
    container() { docker "$1" "like-$2-1"; }
    inside() { docker exec -i "like-$1-1" "${@:2}"; }
else
    container() { fleetbox container "$@"; }
    inside() { fleetbox container exec "$1" -- "${@:2}"; }
fi

address=$(inside my_db hostname -i </dev/null)
for service in my_db app locked; do inside $service sh /probes/container.sh "$address" </dev/null >$service.seen & done
wait
tail -v -n +1 {my_db,app,locked}.seen

echo input | inside app cat
for command in 'exit 3' 'kill -9 $$'; do inside app sh -c "$command" </dev/null || echo "$command gives $?"; done

for service in my_db app locked; do
    echo "==> the main process of $service"
    container stop $service >/dev/null
    container logs $service | sed 's/\r$//'
done
