---
aspen:
  hosts:
    # Never change an aspen_id, not even after a replacement has given the node another ID.
    db1: {aspen_id: 1}
    db2: {aspen_id: 2}
    db3: {aspen_id: 3}
shop:
  hosts:
    app1:
all:
  vars:
    aspen_package: aspen.deb
    aspen_token: "{{ vault_token }}"
    aspen_admin_token: "{{ vault_admin_token }}"
    aspen_clients:
      shop:
        token: "{{ vault_shop_token }}"
        read: [common/]
        write: [shop/]
