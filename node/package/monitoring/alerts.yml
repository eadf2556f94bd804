# Alerts for Prometheus about netnode. In prometheus.yml:
#   rule_files: [/usr/share/doc/netnode/monitoring/alerts.yml]
# `job` is the name of the scrape job; all hosts are scraped, since each reports what it sees.
groups:
  - name: netnode
    rules:
      - alert: NetnodeDown
        expr: up{job="netnode"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "netnode on {{ $labels.instance }} is not responding"
          action: "systemctl status netnode, then journalctl -u netnode"

      - alert: NetnodeIsolated
        expr: netnode_isolated == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} can't reach any other host in the cluster"
          action: "netdbctl doctor"

      - alert: NetnodeHostsFailed
        expr: max(netnode_members{state="failed"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} hosts of the cluster are down"
          action: "Run netdbctl hosts. If a host is permanently lost, netdbctl ipam reclaim frees its addresses"

      - alert: NetnodeHostsInConflict
        expr: max(netnode_members_in_conflict) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Hosts share a name or an address, for example because a disk was cloned"
          action: "netdbctl doctor"

      - alert: NetnodePathFault
        expr: netnode_path_faults > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Container traffic is being lost between {{ $labels.instance }} and {{ $value }} hosts: {{ $labels.cause }}"
          action: "netdbctl doctor on {{ $labels.instance }}"

      - alert: NetnodeEndpointsNotReady
        expr: netnode_endpoints{state!="ready"} > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} endpoints on {{ $labels.instance }} are in the state {{ $labels.state }}"
          action: "netdbctl endpoint ls on {{ $labels.instance }}"

      - alert: NetnodeServicesUnserved
        expr: max(netnode_services_unserved) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} services have no backend that accepts new connections"
          action: "netdbctl service ls"

      - alert: NetnodeAddressesScarce
        expr: max by (kind) (netnode_address_ranges{fill="scarce"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} address ranges ({{ $labels.kind }}) are at least 90 % full"
          action: "netdbctl ipam usage"

      - alert: NetnodeTablesDiffer
        expr: netnode_network_synced == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not caught up with its peers on {{ $labels.network }}"
          action: "netdbctl diff {{ $labels.instance }} OTHER"

      - alert: NetnodeMembershipDiffers
        expr: increase(netnode_membership_differences_total[10m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and its peers disagree about which hosts are in the cluster"
          action: "netdbctl doctor"

      - alert: NetnodeClockOff
        expr: abs(netnode_clock_offset_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value }} s"
          action: "timedatectl on {{ $labels.instance }}"

      - alert: NetnodeDiskFailing
        expr: netnode_disk_failing == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "netnode can't save changes to the disk of {{ $labels.instance }}"
          action: "journalctl -u netnode; df /var/lib/netnode"
