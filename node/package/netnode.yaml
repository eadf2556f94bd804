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
# A copy of the key that evicts hosts. The pods can replace this Secret, but can't read it.
apiVersion: v1
kind: Secret
metadata: { name: netnode-authority, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: netnode, namespace: kube-system }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [netnode-hosts], verbs: [get, patch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [netnode-authority], verbs: [update] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: netnode, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: netnode }
subjects: [{ kind: ServiceAccount, name: netnode, namespace: kube-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: netnode }
rules:
  # netnode distinguishes deleted nodes from nodes that are switched off, and looks for members before it creates a cluster.
  - { apiGroups: [""], resources: [nodes], verbs: [get, list] }
  # Each pod sets its node's label netnode.cluster and the condition NetworkUnavailable.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  # The UID of this namespace identifies the Kubernetes cluster.
  - { apiGroups: [""], resources: [namespaces], resourceNames: [kube-system], verbs: [get] }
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
      # A new pod signals the old pod's daemon, and some runtimes name a pod's network namespace by a process ID.
      hostPID: true
      enableServiceLinks: false
      priorityClassName: system-node-critical
      # The image has one architecture.
      nodeSelector: { kubernetes.io/os: linux, kubernetes.io/arch: amd64 }
      tolerations: [{ operator: Exists }]
      containers:
        - name: netnode
          image: registry.example/netnode:0.6.0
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
          livenessProbe:
            exec: { command: [netnode, kubernetes, --check-daemon] }
            periodSeconds: 20
            timeoutSeconds: 20
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 50m, memory: 50Mi } }
          # Kubernetes requires this for Bidirectional mounts. netnode also enters network namespaces and changes sysctls,
          # and opens /dev/net/tun if the kernel lacks WireGuard.
          securityContext: { privileged: true }
          volumeMounts:
            # The plugin connects to /run/netnode.sock, and the runtime mounts the network namespaces of pods under /run.
            - { name: run, mountPath: /run, mountPropagation: HostToContainer }
            # netnode mounts the namespaces of its overlays here, so that they outlive this pod.
            - { name: state, mountPath: /var/lib/netnode, mountPropagation: Bidirectional }
            - { name: plugins, mountPath: /opt/cni/bin }
            - { name: networks, mountPath: /etc/cni/net.d }
            - { name: account, mountPath: /etc/netnode/account, readOnly: true }
      # The default mount point is under /run, where the runtime would create it on the node.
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
