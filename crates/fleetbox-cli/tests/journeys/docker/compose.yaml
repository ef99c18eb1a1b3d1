name: like
x-fleetbox: {image: debian-12-small, cpus: 1}
x-common: &common
  image: ${IMAGE}
  command: sh /probes/server.sh
  healthcheck: {test: "wget -qO- http://127.0.0.1/probes/server.sh", interval: 1s, retries: 60}

services:
  my_db:
    <<: *common
    user: "0"
    networks:
      back: {aliases: [database]}
    volumes: ["./probes:/probes:ro", "data:/data:Z", "memory:/memory"]
    secrets: [token]
  app:
    <<: *common
    user: "4242"
    hostname: own
    cap_add: [SYS_TIME]
    group_add: ["77"]
    working_dir: /new/directory
    networks: [back, front]
    links: ["my_db:linked"]
    extra_hosts: ["extra:192.0.2.7"]
    secrets: [password]
    volumes: ["./probes:/probes:ro", "./config:/config:ro", {type: tmpfs, target: /emptied}]
    # `nofile` has one value, because runc before 1.1.13 sometimes raises its soft limit to the hard one in `docker exec`.
    ulimits: {nofile: 600, msgqueue: {soft: 1000, hard: 2000}, core: 0}
    shm_size: 8m
    pids_limit: 99
    pull_policy: never
  locked:
    <<: *common
    user: "0"
    init: true
    tty: true
    stdin_open: true
    read_only: true
    tmpfs: ["/tmp", "/memory:size=1m,exec"]
    cap_drop: [ALL]
    cap_add: [NET_RAW]
    security_opt: ["no-new-privileges:true"]
    stop_signal: SIGUSR1
    networks: [front]
    volumes: ["./probes:/probes:ro"]
    logging: {driver: json-file}

networks: {front: , back: }
volumes:
  data:
  memory: {driver_opts: {type: tmpfs, device: tmpfs}}
secrets:
  password: {file: password}
  token: {environment: TOKEN}
