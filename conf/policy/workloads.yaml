# Pods and CI jobs that need neither an invitation nor a PIN. Before you apply this file, replace
# the names and ids, and fill in each issuer's keys with the command above it.
format: 1

issuers:
  # kubectl get --raw /openid/v1/jwks | keymoot policy set-keys workloads.yaml --issuer k8s
  k8s:
    # The "issuer" in: kubectl get --raw /.well-known/openid-configuration
    url: https://kubernetes.default.svc
    audience: keymoot
    keys: []
    workloads:
      # Whoever can create a pod in the namespace shop can use this service account.
      - claims: {sub: "system:serviceaccount:shop:web"}
        client: web
        without_pin: [web]

  # curl -f https://token.actions.githubusercontent.com/.well-known/jwks |
  #     keymoot policy set-keys workloads.yaml --issuer github
  github:
    url: https://token.actions.githubusercontent.com
    audience: keymoot
    keys: []
    workloads:
      # A repository's name can pass to someone else, but its id cannot.
      - claims: {repository_id: YOUR-ID, ref: refs/tags/v*, environment: release}
        client: release
        lifetime: 15m
        without_pin: [signing]

  # curl -f https://gitlab.com/oauth/discovery/keys |
  #     keymoot policy set-keys workloads.yaml --issuer gitlab
  gitlab:
    url: https://gitlab.com
    audience: keymoot
    keys: []
    workloads:
      - claims: {project_id: YOUR-ID, ref_type: tag, ref_protected: true}
        client: release
        lifetime: 15m
        without_pin: [signing]

# An issuer only gives a workload its name. The rules say what that name may do.
rules:
  - {id: administrators, who: [operator/*, officer/*, auditor/*], allow: all}
  - {id: web, who: client/web, allow: [sign], token: web}
  - {id: release, who: client/release, allow: [sign], token: signing}

tests:
  - {who: client/release, action: sign, token: signing, expect: allow}
  - {who: client/web, action: sign, token: signing, expect: deny}
