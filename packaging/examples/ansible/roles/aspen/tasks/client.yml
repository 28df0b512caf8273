---
- name: Read the CA's certificate
  ansible.builtin.slurp:
    src: /etc/aspen-api/ca.crt
  delegate_to: "{{ groups[aspen_group] | first }}"
  register: aspen_ca

- name: Create the application's directory
  ansible.builtin.file:
    path: "{{ aspen_client_dir }}"
    state: directory
    mode: "0755"

- name: Install the CA's certificate
  ansible.builtin.copy:
    content: "{{ aspen_ca.content | b64decode }}"
    dest: "{{ aspen_client_dir }}/ca.crt"
    mode: "0644"

# During a rotation, the application gets the new token.
- name: Install the token
  ansible.builtin.copy:
    content: "{{ aspen_clients[aspen_client].second_token | default(aspen_clients[aspen_client].token) }}\n"
    dest: "{{ aspen_client_dir }}/token"
    owner: root
    group: "{{ aspen_client_group }}"
    mode: "0640"
  no_log: true
