//! Constants of Linux's `nfnetlink.h` and `nf_tables.h`, by their names there.

/// The nftables subsystem ID, which is the high byte of a message type.
pub(super) const NFTABLES: u16 = 10;
pub(super) const BATCH_BEGIN: u16 = 0x10;
pub(super) const BATCH_END: u16 = 0x11;
pub(super) const BATCH_GENID: u16 = 1;

pub(super) const UNSPEC: u8 = 0;
pub(super) const INET: u8 = 1;
pub(super) const IP: u8 = 2;
pub(super) const NETDEV: u8 = 5;
pub(super) const BRIDGE: u8 = 7;
pub(super) const IP6: u8 = 10;

pub(super) const NEWTABLE: u16 = 0;
pub(super) const GETTABLE: u16 = 1;
pub(super) const DELTABLE: u16 = 2;
pub(super) const NEWCHAIN: u16 = 3;
pub(super) const GETCHAIN: u16 = 4;
pub(super) const DELCHAIN: u16 = 5;
pub(super) const NEWRULE: u16 = 6;
pub(super) const GETRULE: u16 = 7;
pub(super) const DELRULE: u16 = 8;
pub(super) const NEWSET: u16 = 9;
pub(super) const GETSET: u16 = 10;
pub(super) const DELSET: u16 = 11;
pub(super) const NEWSETELEM: u16 = 12;
pub(super) const GETSETELEM: u16 = 13;
pub(super) const DELSETELEM: u16 = 14;
pub(super) const NEWGEN: u16 = 15;
pub(super) const GETGEN: u16 = 16;
pub(super) const NEWOBJ: u16 = 18;

pub(super) const GEN_ID: u16 = 1;
/// The attribute type of a list element (`NFTA_LIST_ELEM`).
pub(super) const LIST_ELEM: u16 = 1;

pub(super) mod table {
    pub(in super::super) const NAME: u16 = 1;
    pub(in super::super) const FLAGS: u16 = 2;
    /// The flag of a disabled table (`NFT_TABLE_F_DORMANT`).
    pub(in super::super) const DORMANT: u32 = 1;
    /// The table is owned by the socket that created it.
    pub(in super::super) const OWNER: u32 = 2;
}

pub(super) mod chain {
    pub(in super::super) const TABLE: u16 = 1;
    pub(in super::super) const NAME: u16 = 3;
    pub(in super::super) const HOOK: u16 = 4;
    pub(in super::super) const POLICY: u16 = 5;
    pub(in super::super) const TYPE: u16 = 7;
    pub(in super::super) const HOOKNUM: u16 = 1;
    pub(in super::super) const PRIORITY: u16 = 2;
    pub(in super::super) const DEVICE: u16 = 3;
    /// `NF_NETDEV_EGRESS`.
    pub(in super::super) const EGRESS: u32 = 1;
}

pub(super) mod rule {
    pub(in super::super) const TABLE: u16 = 1;
    pub(in super::super) const CHAIN: u16 = 2;
    pub(in super::super) const HANDLE: u16 = 3;
    pub(in super::super) const EXPRESSIONS: u16 = 4;
    pub(in super::super) const POSITION: u16 = 6;
    pub(in super::super) const USERDATA: u16 = 7;
}

/// Named objects, of which we use conntrack timeout policies.
pub(super) mod object {
    pub(in super::super) const TABLE: u16 = 1;
    pub(in super::super) const NAME: u16 = 2;
    pub(in super::super) const TYPE: u16 = 3;
    pub(in super::super) const DATA: u16 = 4;
    /// `NFT_OBJECT_CT_TIMEOUT`.
    pub(in super::super) const CT_TIMEOUT: u32 = 7;
    pub(in super::super) const TIMEOUT_L4PROTO: u16 = 2;
    pub(in super::super) const TIMEOUT_DATA: u16 = 3;
    /// `CTA_TIMEOUT_TCP_CLOSE_WAIT`: one side has sent a FIN, and the other side has acknowledged it.
    pub(in super::super) const TCP_CLOSE_WAIT: u16 = 5;
    /// The attributes of the expression `objref`.
    pub(in super::super) const REF_TYPE: u16 = 1;
    pub(in super::super) const REF_NAME: u16 = 2;
}

pub(super) mod set {
    pub(in super::super) const TABLE: u16 = 1;
    pub(in super::super) const NAME: u16 = 2;
    pub(in super::super) const FLAGS: u16 = 3;
    pub(in super::super) const KEY_TYPE: u16 = 4;
    pub(in super::super) const KEY_LEN: u16 = 5;
    pub(in super::super) const DATA_TYPE: u16 = 6;
    pub(in super::super) const DATA_LEN: u16 = 7;
    pub(in super::super) const ID: u16 = 10;
    pub(in super::super) const TIMEOUT: u16 = 11;
    pub(in super::super) const USERDATA: u16 = 13;
    /// `NFT_SET_ANONYMOUS | NFT_SET_CONSTANT`.
    pub(in super::super) const FIXED: u32 = 3;
    /// `NFT_SET_MAP`.
    pub(in super::super) const MAP: u32 = 8;
    /// `NFT_SET_TIMEOUT`.
    pub(in super::super) const TIMED: u32 = 0x10;
    /// `NFT_SET_EVAL`: rules add elements.
    pub(in super::super) const DYNAMIC: u32 = 0x20;
    pub(in super::super) const LIST_TABLE: u16 = 1;
    pub(in super::super) const LIST_SET: u16 = 2;
    pub(in super::super) const LIST_ELEMENTS: u16 = 3;
    pub(in super::super) const ELEM_KEY: u16 = 1;
    pub(in super::super) const ELEM_DATA: u16 = 2;
    pub(in super::super) const ELEM_FLAGS: u16 = 3;
    /// `NFT_SET_ELEM_INTERVAL_END`.
    pub(in super::super) const INTERVAL_END: u32 = 1;
    pub(in super::super) const ELEM_TIMEOUT: u16 = 4;
    pub(in super::super) const ELEM_EXPIRATION: u16 = 5;
    pub(in super::super) const ELEM_EXPRESSION: u16 = 7;
}

/// Constants for the `dynset` expression, with which a rule updates a set.
pub(super) mod dynset {
    pub(in super::super) const SET: u16 = 1;
    pub(in super::super) const OPERATION: u16 = 3;
    pub(in super::super) const KEY: u16 = 4;
    pub(in super::super) const DATA: u16 = 5;
    pub(in super::super) const EXPRESSION: u16 = 7;
    pub(in super::super) const ADD: u32 = 0;
    /// Adds an element, or resets its timeout.
    pub(in super::super) const UPDATE: u32 = 1;
    pub(in super::super) const DELETE: u32 = 2;
}

/// Constants for packet trace notifications.
pub(super) mod trace {
    /// `NFNLGRP_NFTRACE`.
    pub(in super::super) const GROUP: u32 = 9;
    pub(in super::super) const TABLE: u16 = 1;
    pub(in super::super) const CHAIN: u16 = 2;
    pub(in super::super) const RULE_HANDLE: u16 = 3;
    pub(in super::super) const VERDICT: u16 = 5;
    pub(in super::super) const ID: u16 = 6;
    pub(in super::super) const NETWORK_HEADER: u16 = 8;
    pub(in super::super) const POLICY: u16 = 16;
}

pub(super) mod data {
    pub(in super::super) const VALUE: u16 = 1;
    pub(in super::super) const VERDICT: u16 = 2;
    /// `NFT_DATA_VERDICT`, the data type of a verdict map.
    pub(in super::super) const VERDICT_TYPE: u32 = 0xffff_ff00;
    pub(in super::super) const CODE: u16 = 1;
    pub(in super::super) const CHAIN: u16 = 2;
}

pub(super) mod verdict {
    pub(in super::super) const DROP: i32 = 0;
    pub(in super::super) const ACCEPT: i32 = 1;
    pub(in super::super) const CONTINUE: i32 = -1;
    pub(in super::super) const JUMP: i32 = -3;
    pub(in super::super) const GOTO: i32 = -4;
    pub(in super::super) const RETURN: i32 = -5;
}

/// Constants for rule expressions. Attribute names are prefixed with the expression's name.
pub(super) mod expr {
    pub(in super::super) const NAME: u16 = 1;
    pub(in super::super) const DATA: u16 = 2;
    pub(in super::super) const META_DREG: u16 = 1;
    pub(in super::super) const META_KEY: u16 = 2;
    /// The frame's Ethernet type.
    pub(in super::super) const PROTOCOL: u32 = 1;
    pub(in super::super) const META_SREG: u16 = 3;
    pub(in super::super) const NFTRACE: u32 = 12;
    pub(in super::super) const CT_DREG: u16 = 1;
    pub(in super::super) const CT_KEY: u16 = 2;
    pub(in super::super) const CT_DIRECTION: u16 = 3;
    pub(in super::super) const CT_SREG: u16 = 4;
    pub(in super::super) const CT_STATE: u32 = 0;
    pub(in super::super) const CT_KEY_DIRECTION: u32 = 1;
    pub(in super::super) const CT_STATUS: u32 = 2;
    pub(in super::super) const CT_MARK: u32 = 3;
    pub(in super::super) const CT_PROTO_SRC: u32 = 11;
    pub(in super::super) const CT_PROTO_DST: u32 = 12;
    pub(in super::super) const CT_LABELS: u32 = 13;
    pub(in super::super) const CT_SRC_IP: u32 = 19;
    pub(in super::super) const CT_SRC_IP6: u32 = 21;
    pub(in super::super) const CT_ZONE: u32 = 17;
    pub(in super::super) const CT_DST_IP: u32 = 20;
    pub(in super::super) const CT_DST_IP6: u32 = 22;
    /// `IP_CT_DIR_ORIGINAL`.
    pub(in super::super) const ORIGINAL: u8 = 0;
    pub(in super::super) const REPLY: u8 = 1;
    pub(in super::super) const DUP_SREG_ADDR: u16 = 1;
    pub(in super::super) const FIB_DREG: u16 = 1;
    pub(in super::super) const FIB_RESULT: u16 = 2;
    pub(in super::super) const FIB_FLAGS: u16 = 3;
    pub(in super::super) const RESULT_OIF: u32 = 1;
    /// `NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF`
    pub(in super::super) const SADDR_AND_IIF: u32 = 1 | 8;
    pub(in super::super) const ADDRTYPE: u32 = 3;
    pub(in super::super) const DADDR: u32 = 2;
    pub(in super::super) const PAYLOAD_DREG: u16 = 1;
    pub(in super::super) const PAYLOAD_BASE: u16 = 2;
    pub(in super::super) const PAYLOAD_OFFSET: u16 = 3;
    pub(in super::super) const PAYLOAD_LEN: u16 = 4;
    pub(in super::super) const PAYLOAD_SREG: u16 = 5;
    pub(in super::super) const PAYLOAD_CSUM_TYPE: u16 = 6;
    pub(in super::super) const PAYLOAD_CSUM_FLAGS: u16 = 8;
    /// `NFT_PAYLOAD_L4CSUM_PSEUDOHDR`
    pub(in super::super) const PSEUDO_HEADER: u32 = 1;
    pub(in super::super) const PAYLOAD_CSUM_OFFSET: u16 = 7;
    /// `NFT_PAYLOAD_CSUM_INET`.
    pub(in super::super) const CSUM_INET: u32 = 1;
    /// Offset of the checksum in an IPv4 header.
    pub(in super::super) const V4_CHECKSUM: u32 = 10;
    pub(in super::super) const BITWISE_SREG: u16 = 1;
    pub(in super::super) const BITWISE_DREG: u16 = 2;
    pub(in super::super) const BITWISE_LEN: u16 = 3;
    pub(in super::super) const BITWISE_MASK: u16 = 4;
    pub(in super::super) const BITWISE_XOR: u16 = 5;
    pub(in super::super) const CMP_SREG: u16 = 1;
    pub(in super::super) const CMP_OP: u16 = 2;
    pub(in super::super) const CMP_DATA: u16 = 3;
    pub(in super::super) const EQ: u32 = 0;
    pub(in super::super) const NEQ: u32 = 1;
    pub(in super::super) const RANGE_SREG: u16 = 1;
    pub(in super::super) const RANGE_OP: u16 = 2;
    pub(in super::super) const RANGE_FROM: u16 = 3;
    pub(in super::super) const RANGE_TO: u16 = 4;
    pub(in super::super) const HASH_SREG: u16 = 1;
    pub(in super::super) const HASH_DREG: u16 = 2;
    pub(in super::super) const HASH_LEN: u16 = 3;
    pub(in super::super) const HASH_MODULUS: u16 = 4;
    pub(in super::super) const HASH_SEED: u16 = 5;
    pub(in super::super) const HASH_OFFSET: u16 = 6;
    pub(in super::super) const HASH_TYPE: u16 = 7;
    pub(in super::super) const JENKINS: u32 = 0;
    pub(in super::super) const LOOKUP_SET: u16 = 1;
    pub(in super::super) const LOOKUP_SREG: u16 = 2;
    pub(in super::super) const LOOKUP_DREG: u16 = 3;
    pub(in super::super) const LOOKUP_FLAGS: u16 = 5;
    pub(in super::super) const LOOKUP_INVERT: u32 = 1;
    pub(in super::super) const NAT_TYPE: u16 = 1;
    pub(in super::super) const NAT_FAMILY: u16 = 2;
    pub(in super::super) const NAT_REG_ADDR_MIN: u16 = 3;
    pub(in super::super) const NAT_REG_ADDR_MAX: u16 = 4;
    pub(in super::super) const NAT_REG_PROTO_MIN: u16 = 5;
    pub(in super::super) const NAT_REG_PROTO_MAX: u16 = 6;
    pub(in super::super) const NAT_FLAGS: u16 = 7;
    pub(in super::super) const SNAT: u32 = 0;
    pub(in super::super) const DNAT: u32 = 1;
    /// `NF_NAT_RANGE_MAP_IPS | NF_NAT_RANGE_PROTO_SPECIFIED`: both the address and the port.
    pub(in super::super) const ADDRESS_AND_PORT: u32 = 3;
    /// `NF_NAT_RANGE_MAP_IPS`: the address alone.
    pub(in super::super) const ADDRESS: u32 = 1;
    pub(in super::super) const LIMIT_RATE: u16 = 1;
    pub(in super::super) const LIMIT_UNIT: u16 = 2;
    pub(in super::super) const LIMIT_BURST: u16 = 3;
    pub(in super::super) const LIMIT_TYPE: u16 = 4;
    pub(in super::super) const LIMIT_FLAGS: u16 = 5;
    pub(in super::super) const LOG_GROUP: u16 = 1;
    pub(in super::super) const LOG_PREFIX: u16 = 2;
    /// `NFT_LIMIT_PKT_BYTES`, and `NFT_LIMIT_F_INV`.
    pub(in super::super) const LIMIT_PKT_BYTES: u32 = 1;
    pub(in super::super) const LIMIT_INVERT: u32 = 1;
    /// Token bucket capacity beyond one second of traffic, in bytes. It fits two packets before segmentation.
    pub(in super::super) const BURST: u32 = 128 * 1024;
    pub(in super::super) const NUMGEN_DREG: u16 = 1;
    pub(in super::super) const NUMGEN_MODULUS: u16 = 2;
    pub(in super::super) const NUMGEN_TYPE: u16 = 3;
    pub(in super::super) const NUMGEN_OFFSET: u16 = 4;
    pub(in super::super) const RANDOM: u32 = 1;
    pub(in super::super) const REJECT_TYPE: u16 = 1;
    pub(in super::super) const REJECT_CODE: u16 = 2;
    pub(in super::super) const ICMP_UNREACH: u32 = 0;
    pub(in super::super) const ICMP_PORT_UNREACH: u8 = 3;
    pub(in super::super) const TCP_RST: u32 = 1;
    /// An ICMP error in the IP version of the packet.
    pub(in super::super) const ICMPX_UNREACH: u32 = 2;
    pub(in super::super) const ICMPX_PORT_UNREACH: u8 = 1;
    pub(in super::super) const ICMPX_ADMIN_PROHIBITED: u8 = 3;
    pub(in super::super) const IMMEDIATE_DREG: u16 = 1;
    pub(in super::super) const IMMEDIATE_DATA: u16 = 2;
    pub(in super::super) const RT_DREG: u16 = 1;
    pub(in super::super) const RT_KEY: u16 = 2;
    pub(in super::super) const TCPMSS: u32 = 3;
    pub(in super::super) const XFRM: u32 = 4;
    pub(in super::super) const ORDER_SREG: u16 = 1;
    pub(in super::super) const ORDER_DREG: u16 = 2;
    pub(in super::super) const ORDER_OP: u16 = 3;
    pub(in super::super) const ORDER_LEN: u16 = 4;
    pub(in super::super) const ORDER_SIZE: u16 = 5;
    pub(in super::super) const HTON: u32 = 1;
    pub(in super::super) const EXTHDR_TYPE: u16 = 2;
    pub(in super::super) const EXTHDR_OFFSET: u16 = 3;
    pub(in super::super) const EXTHDR_LEN: u16 = 4;
    pub(in super::super) const EXTHDR_FLAGS: u16 = 5;
    pub(in super::super) const EXTHDR_OP: u16 = 6;
    pub(in super::super) const EXTHDR_SREG: u16 = 7;
    pub(in super::super) const TCP_OPTION: u32 = 1;
    /// `TCPOPT_MAXSEG`, and the offset of its value.
    pub(in super::super) const MAXSEG: u8 = 2;
    pub(in super::super) const MAXSEG_OFFSET: u32 = 2;
    pub(in super::super) const COUNTER_BYTES: u16 = 1;
    pub(in super::super) const COUNTER_PACKETS: u16 = 2;
    pub(in super::super) const MATCH_NAME: u16 = 1;
    pub(in super::super) const MATCH_REV: u16 = 2;
    pub(in super::super) const MATCH_INFO: u16 = 3;
    pub(in super::super) const TARGET_NAME: u16 = 1;
    pub(in super::super) const MASQ_FLAGS: u16 = 1;
    pub(in super::super) const MASQ_REG_PROTO_MIN: u16 = 2;
}
