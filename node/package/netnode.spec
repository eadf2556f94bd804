# Packs the file tree that `cargo xtask dist` creates. That command defines the netnode_* macros.

# The programs are already stripped, and may be for another architecture.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global _buildhost localhost

Name: netnode
Version: %{netnode_version}
Release: %{netnode_release}
Summary: Container networks over many hosts, without managers
License: MIT OR Apache-2.0
AutoReqProv: no
Requires: glibc >= %{netnode_glibc}

%description
netnode connects containers across hosts, with DNS names and load balancing.
Every host runs the same daemon, so no manager or external database is needed.
`netnode init` creates a cluster, and `netnode join` adds a host to it.

%install
mkdir -p "%{buildroot}"
cd "%{buildroot}"
cp -R "%{netnode_files}/." .
install -D -m 644 usr/share/netnode/netnode.toml etc/netnode/netnode.toml
# Fedora and RHEL use other directories than Debian. The link keeps the path in the manual valid.
mkdir usr/libexec
mv usr/lib/cni usr/lib/netavark usr/libexec
mkdir usr/lib/cni
ln -s ../../libexec/cni/netnode-cni usr/lib/cni
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions
chmod -R a+rX,u+w,go-w .

%post
# In each scriptlet, $1 is the number of installed versions after this step.
if [ "$1" -eq 1 ]; then
	systemctl --quiet enable netnode.service || true
fi
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
	# A restart keeps the DNS sockets open, unlike a stop followed by a start.
	if systemctl --quiet is-enabled netnode.service || systemctl --quiet is-active netnode.service; then
		systemctl restart netnode.service || true
	fi
fi

%preun
if [ "$1" -eq 0 ]; then
	# Only a refusal has the exit code 1. Invalid settings or a damaged program must not keep the package from going.
	netnode cleanup --docker --dry-run || [ $? != 1 ] || exit 1
	systemctl --quiet disable netnode.service || true
	if [ -d /run/systemd/system ]; then
		systemctl stop netnode.service netnode-docker.socket || true
	fi
	netnode cleanup --docker || netnode cleanup || true
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi

%files
%dir /etc/netnode
%config(noreplace) /etc/netnode/netnode.toml
/usr/bin/*
/usr/lib/cni/*
/usr/lib/systemd/system/*
/usr/libexec/cni/*
/usr/libexec/netavark/*
/usr/share/bash-completion/completions/*
/usr/share/doc/netnode
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man1/*
/usr/share/netnode
/usr/share/zsh/site-functions/*
