# The starter policy, which every new cluster has. To change it:
#
#   keymoot policy show > policy.yaml      (then edit the file)
#   keymoot policy check policy.yaml
#   keymoot policy apply policy.yaml
#
# A request is denied unless a rule allows it, and forbid wins over allow. No
# rule allows more than the role in a certificate. See docs/reference/policy.md.
format: 1

# Names for sets of identities, for use in "who".
#groups:
#  web: [client/web-*]

rules:
  # Operators run the servers: membership, backups, HSMs and the master key.
  # They can also suspend a key in an emergency.
  - {id: operators, who: operator/*, allow: all}

  # Officers govern the policy, identities, tokens, key states and alerts.
  - {id: officers, who: officer/*, allow: all}

  # Auditors read the audit log, the policy and the lists. They change nothing.
  - {id: auditors, who: auditor/*, allow: all}

  # Each application can create tokens, and do everything in those it owns.
  - {id: own-tokens, who: client/*, allow: all, owner_only: true}

  # A KMIP client that an officer has admitted can do everything in its namespace.
  - {id: kmip-namespaces, who: kmip/*, allow: all}

  # A KMIP gateway acts as its clients. That needs relay, which "all" omits.
  #- {id: own-gateways, who: client/*, allow: [relay], owner_only: true}

  # To share a token, name applications and actions. They also need its PIN.
  #- {id: web-signs, who: web, allow: [sign], token: web}

# Legacy algorithms are off unless they are listed here.
#algorithms:
#  allow: [default, rsa-1024]

# These are the defaults.
#destruction: {wait: 7d}
#quotas:
#  tokens_per_identity: 64
#  objects_per_identity: 250000
#  mib_per_identity: 192
#  mib_total: 900
#audit: {retention: 400d, quota: 10GiB, protect: 7d, when_full: drop-oldest}

# A policy is applied only if its tests pass.
#tests:
#  - {who: client/web-1, action: sign, token: web, expect: allow}
#  - {who: client/web-1, action: destroy, token: web, expect: deny}
