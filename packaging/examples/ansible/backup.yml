---
- name: Fetch a backup
  hosts: aspen
  become: true
  gather_facts: false
  tasks:
    - name: Back up one member
      ansible.builtin.include_role:
        name: aspen
        tasks_from: backup
      when: inventory_hostname == ansible_play_hosts[0]
