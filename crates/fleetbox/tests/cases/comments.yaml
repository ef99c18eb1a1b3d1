#cloud-config
# packages: [nginx]
