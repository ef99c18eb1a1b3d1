name: sample
x-fleetbox: {image: debian-12-small, cpus: 1, durable: true}

services:
  my_db:
    image: /tmp/.tmpWMgA6I/tools.tar
    command: httpd -f -p 80 -h /data
    container_name: store
    hostname: primary
    environment: {MODE: test}
    healthcheck: {test: "wget -qO- http://127.0.0.1/seed", interval: 5s, timeout: 90s, retries: 100}
    networks:
      back: {aliases: [sql]}
    volumes: ["data:/data"]
    expose: ["80"]
    restart: on-failure:3
    stop_signal: SIGKILL
    cap_add: [NET_ADMIN]
    sysctls: {net.core.somaxconn: 777}
    labels: {owner: tests}
    deploy: {resources: {limits: {memory: 100M}}}
  migrate:
    image: /tmp/.tmpWMgA6I/tools.tar
    entrypoint: [sh, -c]
    command: ["wget -qO- http://sql/seed && exec cat"]
    stdin_open: true
    user: root
    depends_on:
      my_db: {condition: service_healthy}
    networks: [back]

networks: {back: }
volumes: {data: }
