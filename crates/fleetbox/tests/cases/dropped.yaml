#cloud-config
# cloud-init ignores or misreads all of this, and only its schema notices.
package_update: please
ssh_authorized_keys: ssh-ed25519 AAAA
users:
  - {name: alice, shel: /bin/bash}
  - {name: bob, lock_passwd: "false"}
  - {name: carol, inactive: 5}
write_files:
  - {path: /etc/motd, contents: welcome}
