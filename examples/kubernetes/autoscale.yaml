# Lets KEDA set the number of pods to the number of nodes that the jobs need. No hook is needed.
# The nodes are those of `flockwork.yaml`. Set `terminationGracePeriodSeconds` there, and the deadline of `drain`, to the
# length of your longest job.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: flockwork
spec:
  scaleTargetRef:
    kind: StatefulSet
    name: flockwork
  minReplicaCount: 3
  maxReplicaCount: 20
  triggers:
    - type: metrics-api
      metadata:
        # KEDA runs in a namespace of its own. Replace `default` if the nodes are in another one.
        url: https://flockwork.default.svc:7070/v1/autoscale
        valueLocation: needed
        targetValue: "1"
        authMode: bearer
        unsafeSsl: "true"   # each node has a certificate of its own
      authenticationRef:
        name: flockwork-token
---
# `flockwork token create keda --role read` prints the token: the part before the @.
# It expires after 90 days: renew it in time, or create it with a longer `--for`.
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: flockwork-token
spec:
  secretTargetRef:
    - parameter: token
      name: flockwork-token
      key: token
