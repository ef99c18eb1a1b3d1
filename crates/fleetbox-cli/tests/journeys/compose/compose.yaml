x-fleetbox: {image: debian-12-small, cpus: 1}

services:
  shop:
    image: ./tools.tar
    # The service has a bug: it exits as soon as anything arrives on port 81.
    command: sh -c 'httpd -p 80 -h /data; echo "cannot serve $$(nc -l -p 81) items"; exit 3'
    healthcheck:
      test: wget -qO- http://127.0.0.1/seed
      interval: 1s
    networks:
      default: {aliases: [store]}
  client:
    image: ./tools.tar
    depends_on:
      shop: {condition: service_healthy}
    read_only: true
    cap_drop: [ALL]
    pids_limit: 99
    volumes: ["data:/data"]
    secrets: [token]
  outsider:
    image: ./tools.tar
    networks: [other]
  # The tests do not select this service, which would be refused.
  debugger:
    image: ./tools.tar
    network_mode: service:shop

networks:
  other:
volumes:
  data:
secrets:
  token: {environment: TOKEN}
