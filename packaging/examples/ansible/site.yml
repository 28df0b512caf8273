---
# The later plays leave out a host that is down, and go on with the others. The run then ends with an error.
- name: Find the members that are down
  hosts: aspen
  gather_facts: false
  tasks:
    - name: Connect
      ansible.builtin.ping:

- name: Set up the members, one at a time
  hosts: aspen
  serial: 1
  become: true
  gather_facts: false
  roles:
    - aspen

- name: Give the application its token
  hosts: shop
  become: true
  gather_facts: false
  tasks:
    - name: Install the token and the CA's certificate
      ansible.builtin.include_role:
        name: aspen
        tasks_from: client
      vars:
        aspen_client: shop
