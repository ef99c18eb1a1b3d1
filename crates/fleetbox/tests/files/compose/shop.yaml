x-fleetbox:
  image: debian-12-podman
  durable: true

services:
  my_db:
    image: ${TEST_REGISTRY}/library/busybox
    # The late start shows whether the others wait for the health check.
    command: sh -c 'cat /run/secrets/password; sleep 20; exec httpd -f -p 80 -h /site'
    container_name: store
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1/"]
    networks:
      back: {aliases: [sql]}
    volumes: ["../site:/site:ro"]
    secrets: [password]
    stop_signal: SIGKILL
    expose: ["80"]
  migrate:
    image: ${TEST_REGISTRY}/library/busybox
    entrypoint: [wget, -qO-]
    command: ["http://my_db/", "http://sql/", "http://store/"]
    depends_on:
      my_db: {condition: service_healthy}
    networks: [back]
  proxy:
    image: ${TEST_REGISTRY}/library/busybox
    # This exits as soon as its standard input is closed.
    command: cat
    stdin_open: true
    user: root
    restart: unless-stopped
    cap_add: [NET_ADMIN]
    sysctls: {net.core.somaxconn: 777, kernel.msgmax: 7777}
    labels: {owner: "it's 100%"}
    deploy: {resources: {limits: {memory: 100M, cpus: 1}}}
    depends_on:
      migrate: {condition: service_completed_successfully}
    networks: [front]

networks: {front: , back: }
secrets:
  password: {file: ./password.txt}
