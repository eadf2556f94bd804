# netnode as the pod network of a Kubernetes cluster. See docs/guides/kubernetes.md.
# Before you apply this file, set the image and check POD_SUBNETS.
apiVersion: v1
kind: ServiceAccount
metadata: { name: netnode, namespace: kube-system }
---
# Each pod stores its host's address and the current join token here. The Secret is part of the manifest because the
# permission to create Secrets can't be restricted to one name.
apiVersion: v1
kind: Secret
metadata: { name: netnode-hosts, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: netnode, namespace: kube-system }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [netnode-hosts], verbs: [get, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: netnode, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: netnode }
subjects: [{ kind: ServiceAccount, name: netnode, namespace: kube-system }]
---
# netnode distinguishes nodes that were deleted from nodes that are switched off.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: netnode }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: netnode }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: netnode }
subjects: [{ kind: ServiceAccount, name: netnode, namespace: kube-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: netnode, namespace: kube-system, labels: { app: netnode } }
spec:
  selector: { matchLabels: { app: netnode } }
  # The new pod takes over from the old pod, which resumes if the new pod fails.
  updateStrategy: { rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  minReadySeconds: 5
  template:
    metadata: { labels: { app: netnode } }
    spec:
      serviceAccountName: netnode
      hostNetwork: true
      hostPID: true
      enableServiceLinks: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      containers:
        - name: netnode
          image: registry.example/netnode:0.2.0
          command: [netnode, kubernetes]
          env:
            # The value of kubeadm's --pod-network-cidr. For dual stack, separate two subnets with a comma.
            - { name: POD_SUBNETS, value: "10.244.0.0/16" }
            - { name: NODE_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
            - { name: NETNODE_ADVERTISE, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
            # A cluster that was created by hand has this Secret. A new node must not create a second cluster.
            - { name: EXISTING_HOSTS, valueFrom: { secretKeyRef: { name: netnode, key: HOSTS, optional: true } } }
            # Limits the freed memory that glibc retains.
            - { name: MALLOC_ARENA_MAX, value: "2" }
          readinessProbe:
            exec: { command: [netnode, kubernetes, --check] }
            periodSeconds: 5
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 50m, memory: 50Mi } }
          securityContext: { privileged: true }
          volumeMounts:
            - { name: run, mountPath: /run, mountPropagation: Bidirectional }
            - { name: state, mountPath: /var/lib/netnode, mountPropagation: Bidirectional }
            - { name: plugins, mountPath: /opt/cni/bin }
            - { name: networks, mountPath: /etc/cni/net.d }
            - { name: account, mountPath: /etc/netnode/account, readOnly: true }
      # The default mount point is under /run, from where the mount would propagate to the host.
      automountServiceAccountToken: false
      volumes:
        - { name: run, hostPath: { path: /run } }
        - { name: state, hostPath: { path: /var/lib/netnode, type: DirectoryOrCreate } }
        - { name: plugins, hostPath: { path: /opt/cni/bin, type: DirectoryOrCreate } }
        - { name: networks, hostPath: { path: /etc/cni/net.d, type: DirectoryOrCreate } }
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
