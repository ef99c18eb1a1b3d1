x-fleetbox:
  image: debian-12-podman
  durable: true

x-member: &member
  image: ${TEST_REGISTRY}/library/etcd
  command: >-
    sh -c 'exec etcd --name $$HOSTNAME --data-dir /data/etcd
    --initial-advertise-peer-urls http://$$HOSTNAME:2380 --advertise-client-urls http://$$HOSTNAME:2379'
  environment:
    ETCD_INITIAL_CLUSTER: etcd_1=http://etcd_1:2380,etcd_2=http://etcd_2:2380,etcd_3=http://etcd_3:2380
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_HEARTBEAT_INTERVAL: 500
    ETCD_ELECTION_TIMEOUT: 5000
  healthcheck:
    test: wget -qO- http://127.0.0.1:2379/health
  restart: always

services:
  etcd_1: {<<: *member, hostname: etcd_1, volumes: ["one:/data"]}
  etcd_2: {<<: *member, hostname: etcd_2, volumes: ["two:/data"]}
  etcd_3: {<<: *member, hostname: etcd_3, volumes: ["three:/data"]}

volumes: {one: , two: , three: }
