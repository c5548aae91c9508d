# KMIP gateways, named client/kmip-*, that serve the token kmip; see docs/reference/kmip.md. Add the
# classes, the kmip-* rules and the tests to your policy. Give the token an owner that no gateway
# is.
#
# Each key that a client fetches is an export. Limit a general alert on exports, such as that of
# production.yaml, to the other tokens.
format: 1

classes:
  # The CA has no waiting period, so that it can be replaced at once.
  kmip-ca:
    token: kmip
    label: "kmip:ca"
    require: {generated: true, sensitive: true}
  kmip-clients:
    token: kmip
    label: "kmip:client:*"
  # MySQL destroys these and registers their names again, which a waiting period would refuse.
  kmip-binlog:
    token: kmip
    label: "*/MySQLReplicationKey_*"
  # To treat one namespace differently, put a class with a label such as ceph/* before this one,
  # and name it in a rule.
  kmip-keys:
    token: kmip
    label: "*/*"
    purpose: keys of storage systems and databases
    destruction: {wait: 30d}

rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}

  # For `keymoot kmip`. A gateway admits only the clients whose certificates it can see.
  - {id: kmip-ca, who: client/kmip-*, class: kmip-ca, allow: [create, import, sign]}
  - {id: kmip-clients, who: client/kmip-*, class: kmip-clients, allow: [import, destroy]}
  # With a new version of the CA's key, every client would need new files.
  - {id: kmip-ca-stays, who: anyone, class: kmip-ca, forbid: [rotate]}

  # For the clients' requests.
  - {id: kmip-keys, who: client/kmip-*, class: [kmip-binlog, kmip-keys],
     allow: [create, import, export, modify, revoke, destroy, encrypt, decrypt]}

tests:
  - {who: client/kmip-1, action: export, token: kmip, class: kmip-keys, expect: allow}
  - {who: client/kmip-1, action: revoke, token: kmip, class: kmip-keys, expect: allow}
  - {who: client/kmip-1, action: destroy, token: kmip, class: kmip-clients, expect: allow}
  - {who: client/kmip-1, action: export, token: kmip, class: kmip-ca, expect: deny}
  - {who: client/kmip-1, action: destroy, token: kmip, class: kmip-ca, expect: deny}
  - {who: client/kmip-1, action: set-pin, token: kmip, expect: deny}
  - {who: client/kmip-1, action: delete-token, token: kmip, expect: deny}
  - {who: client/web-1, action: export, token: kmip, class: kmip-keys, expect: deny}
