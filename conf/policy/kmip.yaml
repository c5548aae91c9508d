# KMIP gateways, named client/kmip-*, that serve the token kmip to the clients kmip/*; see
# docs/reference/kmip.md. Add the classes, the kmip-* rules and the tests to your policy, in place
# of the starter policy's kmip-namespaces. Give the token an owner that no gateway is.
#
# Each key that a client fetches is an export. Limit a general alert on exports, such as that of
# production.yaml, to the other tokens.
format: 1

classes:
  # MySQL destroys these and registers their names again, which a class's wait would refuse. Only
  # namespaces that begin with mysql have such keys; other clients must not escape the wait.
  kmip-binlog:
    token: kmip
    label: "mysql*/MySQLReplicationKey_*"
  # To treat one namespace differently, put a class with a label such as ceph/* before this one,
  # and name it in a rule.
  kmip-keys:
    token: kmip
    label: "*/*"
    purpose: keys of storage systems and databases
    destruction: {wait: 30d}

rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}

  # A gateway can only pass on the requests of admitted clients, and has no access of its own.
  - {id: kmip-gateways, who: client/kmip-*, token: kmip, allow: [relay]}

  # The servers confine each client to the namespace that it was admitted to.
  - {id: kmip-keys, who: kmip/*, class: [kmip-binlog, kmip-keys],
     allow: [create, import, export, modify, revoke, destroy, encrypt, decrypt]}

  # Only if you import keys for clients, which an officer cannot do. It needs the token's PIN.
  - {id: kmip-import, who: client/key-import, class: [kmip-binlog, kmip-keys],
     allow: [create, import]}

tests:
  - {who: kmip/ceph, action: export, token: kmip, class: kmip-keys, expect: allow}
  - {who: kmip/ceph, action: revoke, token: kmip, class: kmip-keys, expect: allow}
  - {who: client/kmip-1, action: relay, token: kmip, expect: allow}
  - {who: client/kmip-1, action: export, token: kmip, class: kmip-keys, expect: deny}
  - {who: client/kmip-1, action: set-pin, token: kmip, expect: deny}
  - {who: client/kmip-1, action: delete-token, token: kmip, expect: deny}
  - {who: client/web-1, action: relay, token: kmip, expect: deny}
  - {who: client/web-1, action: export, token: kmip, class: kmip-keys, expect: deny}
