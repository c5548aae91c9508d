# Web servers and a payment service, governed by three officers. This is an example: start with
# `keymoot policy init`, which writes the approvers, custodians and approvals, and copy other
# sections from here.
format: 1
cluster: prod

groups:
  web: [client/web-*]
  officers: [officer/ana, officer/ben, officer/chi]

tokens:
  # `backend: hsm` needs HSMs in native or wrap mode. Remove it if yours hold only the master key.
  - {token: pay, separation: strict, backend: hsm, login_max_age: 12h, local_use: off}

algorithms:
  allow: [default]
  retiring:
    - {name: rsa-2048, until: 2030-12-31}

classes:
  tls:
    token: web
    owner: web team
    purpose: TLS server keys
    classification: confidential
    # No private key has ever been outside the cluster, and a label names one key.
    require: {generated: true, sensitive: true, unique: true}
    # The cluster prepares a version, and the deployment job certifies and promotes it.
    rotation: {mode: staged, every: 365d}
  cardholder:
    token: pay
    label: card-*
    owner: payments team
    purpose: encryption of card numbers
    classification: restricted
    # Nobody can substitute a key of their own for a card key.
    require: {generated: true, sensitive: true, unique: true}
    # Key pairs, so that the shop can encrypt without sending card numbers to the cluster.
    algorithms: [rsa-3072]
    rotation: {mode: staged, every: 730d, backup_first: true}
    # A destroyed key is disabled at once, and can be restored until it is erased.
    destruction: {wait: 30d}

rules:
  # Administration. The officers create the tokens, with `keymoot token create`.
  - {id: officers, who: officers, allow: all}
  - {id: operators, who: operator/*, allow: all}
  - {id: auditors, who: auditor/*, allow: all}

  # The web servers can only sign. The deployment job manages their keys and imports certificates.
  - {id: web-sign, who: web, allow: [sign], class: tls, from: [192.0.2.0/24]}
  - {id: web-deploy, who: client/deploy, token: web,
     allow: [create, import, modify, rotate, revoke, destroy, sign]}

  # The shop stores card numbers, but only the settlement job reads them. The shop gets the
  # public key, and encrypts with RSA-OAEP on its own machine.
  - {id: pay-keys, who: client/pay-admin, allow: [create, rotate, destroy], class: cardholder}
  - {id: checkout, who: client/shop, allow: [encrypt], class: cardholder}
  - id: settlement
    who: client/settlement
    allow: [decrypt]
    class: cardholder
    from: [198.51.100.0/24]
    hours: Mon-Fri 06-20 UTC

  # The load of `keymoot drill` has a token of its own. It needs export to read back its changes.
  - {id: drill, who: client/drill, token: drill, allow: [create, modify, export, destroy, sign]}

  # An exception has an end date and a reason.
  - id: case-4711
    who: client/forensics
    allow: [decrypt]
    class: cardholder
    until: 2030-01-15
    reason: chargeback inquiry

  - {id: no-export, who: anyone, forbid: [export], class: [tls, cardholder]}

rate_limits:
  - {id: forensics-rate, who: client/forensics, action: [decrypt], rate: 100/h}
  # This counts every audited request of an identity. `audit.protect` limits their bytes.
  - {id: audit-volume, rate: 10000000/d}

approvers:
  officer/ana: sha256:1111111111111111111111111111111111111111111111111111111111111111
  officer/ben: sha256:2222222222222222222222222222222222222222222222222222222222222222
  officer/chi: sha256:3333333333333333333333333333333333333333333333333333333333333333

# The backup timer needs no approval, because only two of these together can open its backups.
custodians:
  quorum: 2
  keys:
    custodian/alice: sha256:aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
    custodian/bob: sha256:bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb
    custodian/carol: sha256:cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc

approvals:
  # Alone, an administrator can only do what can be undone, such as creating a key, or suspending a
  # key or an identity in an emergency. docs/reference/approvals.md has the list.
  - {id: two-officers, who: [officer/*, operator/*], action: all, by: officers, need: 2,
     within: 24h}
  # With the SO PIN, a client could otherwise erase a token or become its user.
  - {id: so-pin, who: client/*, action: [delete-token, reset-pin], by: officers, need: 2}
  - {id: destroy-card-key, action: [destroy], class: cardholder, by: officers, need: 2}

alerts:
  - id: night
    when: outside-hours
    usual_hours: Mon-Fri 06-20 UTC
    action: [decrypt]
    class: cardholder
  - {id: oracle, when: failed-decryptions, class: cardholder, rate: 20/m, block: true}
  - {id: moved, when: new-network, who: [client/*, kmip/*]}
  - {id: probing, when: denials, rate: 10/m}
  - {id: export-attempt, when: export}

# No single identity can displace the last week's records. Once they fill half of the log, the key
# uses of a very busy application are only counted. Raise the quota when the servers warn of that.
audit: {retention: 400d, quota: 50GiB, protect: 7d, when_full: drop-oldest}

tests:
  - {who: client/web-1, action: sign, token: web, class: tls, from: 192.0.2.7, expect: allow}
  - {who: client/web-1, action: sign, token: web, class: tls, from: 203.0.113.9, expect: deny}
  - {who: client/shop, action: encrypt, token: pay, class: cardholder, expect: allow}
  - {who: client/shop, action: decrypt, token: pay, class: cardholder, expect: deny}
  - {who: client/settlement, action: decrypt, token: pay, class: cardholder, from: 198.51.100.4,
     at: 2030-01-07T10:00:00Z, expect: allow, rule: settlement}
  - {who: client/forensics, action: decrypt, token: pay, class: cardholder, at: 2030-01-16,
     expect: deny}
  - {who: client/pay-admin, action: import, token: pay, class: cardholder, expect: deny}
  - {who: client/pay-admin, action: destroy, token: pay, class: cardholder, expect: approval}
  - {who: client/deploy, action: export, token: web, class: tls, expect: deny, rule: no-export}
  - {who: officer/ana, action: policy, expect: approval, rule: two-officers}
  - {who: officer/ana, action: destroy, token: web, class: tls, expect: approval}
  - {who: officer/ana, action: revoke, token: web, class: tls, expect: approval}
  - {who: client/deploy, action: revoke, token: web, class: tls, expect: allow}
  - {who: client/deploy, action: destroy, token: web, class: tls, expect: allow}
  - {who: officer/ana, action: invite, expect: approval}
  - {who: officer/ana, action: revoke-officer, expect: approval}
  - {who: officer/ana, action: revoke-identity, expect: approval}
  - {who: operator/ops, action: master-key, expect: approval}
  - {who: operator/ops, action: suspend, token: pay, class: cardholder, expect: allow}
  - {who: operator/ops, action: policy, expect: deny, rule: role}
