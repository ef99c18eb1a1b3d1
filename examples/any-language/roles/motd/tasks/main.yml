- name: Write the message of the day
  ansible.builtin.copy:
    dest: /etc/motd
    content: "Managed by Ansible\n"
    mode: "0644"
