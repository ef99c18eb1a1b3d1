- hosts: webservers
  become: true
  gather_facts: false
  roles: [motd]
