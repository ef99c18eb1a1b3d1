#cloud-config
# All of this violates cloud-init's schema, and works.
package_update: "false"
groups: []
users:
  - name: carol
    sudo: ["ALL=(ALL) NOPASSWD:ALL"]
    system: true
    primary-group: users
write_files:
  - path: /etc/tolerated
    permissions: 0640
    encoding: B64
    content: YXBwbGllZAo=
