#cloud-config
users: [{name: alice}]
write_files: [{path: /etc/greeting, content: grüße, owner: alice, defer: true}]
# cloud-init ignores the first command's failure, and fleetbox must warn about it.
runcmd: [no-such-program, "true"]
