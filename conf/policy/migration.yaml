# The starter policy, plus RSA-1024 keys and SHA-1 signatures for one old application, while its
# keys are replaced.
format: 1

algorithms:
  allow: [default, rsa-1024, sha1-signatures]

  # Once the old keys have been imported, move rsa-1024 from "allow" to here. No new keys are then
  # accepted, and after the date the existing ones only process old data.
  #retiring:
  #  - {name: rsa-1024, until: 2030-06-30}

# A key gets the first class that matches it. The second class keeps the legacy algorithms out of
# all other tokens, also for session keys. Their mechanism lists still offer them, and the module
# still encrypts and verifies with any public key.
classes:
  legacy:
    token: legacy
    owner: billing team
    purpose: signatures for partners that have not upgraded
  current:
    algorithms: [default]

rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: own-tokens, who: client/*, allow: all, owner_only: true}
  - {id: billing-only, who: client/*, except: client/billing, forbid: all, token: legacy}

tests:
  - {who: client/billing, action: create-token, token: legacy, expect: allow}
  - {who: client/billing, action: sign, token: legacy, owner: true, class: legacy, expect: allow}
  - {who: client/web, action: create-token, token: legacy, expect: deny, rule: billing-only}
  - {who: client/web, action: create-token, token: web, expect: allow}
