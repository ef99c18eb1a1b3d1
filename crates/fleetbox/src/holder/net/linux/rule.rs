//! Encodes nftables tables, chains, sets and rules as netlink messages (`linux/netfilter/nf_tables.h`).
//!
//! The kernel runs a rule as a list of expressions that work on registers. Some load a value, and others compare it or
//! look it up in a set. If a match fails, the kernel moves on to the next rule. For example, `iifname @open accept` in
//! nft(8) syntax is `rule.meta(MetaKeys::Iifname, FIRST).in_set(OPEN).accept()`.
//!
//! The messages are appended to a batch, which the `nft` module begins and commits.

use std::ffi::CStr;

use netlink_bindings::builtin::PushDummy;
use netlink_bindings::nftables::{
    Chained, CmpOps, CtKeys, LookupFlags, MetaKeys, Nfgenmsg, PayloadBase, PushExprAttrs,
    PushExprListAttrs, PushRuleAttrs, PushSetelemListAttrs, Registers, SetFlags, VerdictCode,
};

use crate::holder::net::port::PortChange;

/// `IFNAMSIZ`: an interface's name fills a register of this size.
pub(super) const NAME_BYTES: usize = 16;
/// The 16-byte register that comparisons and lookups read.
pub(super) const FIRST: u32 = Registers::Reg1 as u32;
/// The next register. An interface name fills [`FIRST`] exactly, so the two together form a concatenated key.
pub(super) const SECOND: u32 = Registers::Reg2 as u32;
/// `NFT_NAT_SNAT`, `NFT_NAT_DNAT`.
pub(super) const NAT_SOURCE: u32 = 0;
pub(super) const NAT_DESTINATION: u32 = 1;
/// Table families: IPv4 only, both IPv4 and IPv6, and bridged frames (`NFPROTO_BRIDGE`).
pub(super) const FAMILY_IPV4: u8 = libc::AF_INET as u8;
pub(super) const FAMILY_INET: u8 = libc::NFPROTO_INET as u8;
pub(super) const FAMILY_BRIDGE: u8 = 7;

/// The data type of a map's value, or of one part of a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartType {
    /// The type's number in nft(8) (`enum datatypes` in its source).
    pub id: u32,
    /// The size, rounded up to a multiple of four bytes as in a register.
    pub bytes: usize,
}

pub(super) const TYPE_IPV4: PartType = PartType { id: 7, bytes: 4 };
pub(super) const TYPE_IPV6: PartType = PartType { id: 8, bytes: 16 };
pub(super) const TYPE_ETHER: PartType = PartType { id: 9, bytes: 8 };
pub(super) const TYPE_MARK: PartType = PartType { id: 19, bytes: 4 };
pub(super) const TYPE_IFNAME: PartType = PartType { id: 41, bytes: NAME_BYTES };
/// The type of a concatenated key packs its parts' type numbers into this many bits each (`TYPE_BITS` in nft(8)).
const TYPE_BITS: u32 = 6;

/// A chain, and the hook where frames or packets enter it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chain {
    pub name: &'static CStr,
    pub kind: &'static CStr,
    pub hook: u32,
    pub priority: i32,
}

/// A named set, or a map if it has a value type.
#[derive(Debug, Clone, Copy)]
pub(super) struct Set {
    pub name: &'static CStr,
    /// Must be unique among the sets in a batch.
    pub id: u32,
    pub key: &'static [PartType],
    pub value: Option<PartType>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RuleTable {
    pub name: &'static CStr,
    pub family: u8,
}

/// A set element as `(key, value)`. The value is empty unless the set is a map.
pub(super) type Element = (Vec<u8>, Vec<u8>);

/// A rule that is being built from expressions.
pub(super) struct Rule<'a>(Expressions<'a>);

type Expressions<'a> = PushExprListAttrs<PushRuleAttrs<&'a mut Vec<u8>>>;

impl RuleTable {
    pub(super) fn header(self) -> Nfgenmsg {
        Nfgenmsg { nfgen_family: self.family, ..Nfgenmsg::default() }
    }

    pub(super) fn create(self, batch: &mut Chained<'static>) {
        batch.request().set_create().op_newtable_do(&self.header()).encode().push_name(self.name);
    }

    pub(super) fn add_chain(self, batch: &mut Chained<'static>, chain: Chain) {
        batch
            .request()
            .set_create()
            .op_newchain_do(&self.header())
            .encode()
            .push_table(self.name)
            .push_name(chain.name)
            .push_type(chain.kind)
            .nested_hook()
            .push_num(chain.hook)
            .push_priority(chain.priority)
            .end_nested();
    }

    pub(super) fn add_set(self, batch: &mut Chained<'static>, set: Set) {
        let header = self.header();
        let mut request = batch.request().set_create().op_newset_do(&header);
        let encoded = request
            .encode()
            .push_table(self.name)
            .push_name(set.name)
            .push_flags(set.value.map_or(0, |_| SetFlags::Map as u32))
            .push_key_type(set.key.iter().fold(0, |all, part| all << TYPE_BITS | part.id))
            .push_key_len(set.key.iter().map(|part| part.bytes as u32).sum())
            .push_id(set.id);
        if let Some(value) = set.value {
            encoded.push_data_type(value.id).push_data_len(value.bytes as u32);
        }
    }

    pub(super) fn add_rule(
        self,
        batch: &mut Chained<'static>,
        chain: &CStr,
        expressions: impl FnOnce(Rule<'_>) -> Rule<'_>,
    ) {
        let header = self.header();
        let mut request = batch.request().set_create().set_append().op_newrule_do(&header);
        let rule = request.encode().push_table(self.name).push_chain(chain).nested_expressions();
        expressions(Rule(rule)).0.end_nested();
    }

    /// Appends a rule that drops everything that no earlier rule has accepted.
    pub(super) fn drop_rest(self, batch: &mut Chained<'static>, chain: &CStr) {
        self.add_rule(batch, chain, |rule| rule.verdict(VerdictCode::Drop));
    }

    /// Adds elements to a set, or removes them by key.
    pub(super) fn change_elements(
        self,
        batch: &mut Chained<'static>,
        change: PortChange,
        set: &CStr,
        elements: &[Element],
    ) {
        let header = self.header();
        let fill = |request: PushSetelemListAttrs<&mut Vec<u8>>| {
            let mut list = request.push_table(self.name).push_set(set).nested_elements();
            for (key, value) in elements {
                let element = list.nested_elem().nested_key().push_value(key).end_nested();
                list = if value.is_empty() || change == PortChange::Remove {
                    element.end_nested()
                } else {
                    element.nested_data().push_value(value).end_nested().end_nested()
                };
            }
        };
        match change {
            PortChange::Add => {
                fill(batch.request().set_create().op_newsetelem_do(&header).encode());
            }
            PortChange::Remove => fill(batch.request().op_delsetelem_do(&header).encode()),
        }
    }
}

impl<'a> Rule<'a> {
    /// Appends one expression.
    fn with(
        self,
        expression: impl FnOnce(PushExprAttrs<Expressions<'a>>) -> PushDummy<Expressions<'a>>,
    ) -> Self {
        Self(expression(self.0.nested_elem()).end_nested())
    }

    /// Loads packet metadata, such as the input interface's name, into the register `into`.
    pub(super) fn meta(self, key: MetaKeys, into: u32) -> Self {
        self.with(|e| e.nested_data_meta().push_dreg(into).push_key(key as u32).end_nested())
    }

    /// Sets the packet's mark to the first register.
    pub(super) fn set_mark(self) -> Self {
        let mark = MetaKeys::Mark as u32;
        self.with(|e| e.nested_data_meta().push_key(mark).push_sreg(FIRST).end_nested())
    }

    /// Loads the packet's conntrack direction, original or reply, into the first register.
    pub(super) fn ct_direction(self) -> Self {
        let direction = CtKeys::Direction as u32;
        self.with(|e| e.nested_data_ct().push_dreg(FIRST).push_key(direction).end_nested())
    }

    /// Loads the bytes at `offset` in the header `base` into the register `into`.
    pub(super) fn payload(self, base: PayloadBase, offset: u32, bytes: usize, into: u32) -> Self {
        self.with(|e| {
            let load = e.nested_data_payload().push_dreg(into).push_base(base as u32);
            load.push_offset(offset).push_len(bytes as u32).end_nested()
        })
    }

    /// Overwrites the bytes at `offset` in the header `base` with the start of the first register.
    pub(super) fn overwrite(self, base: PayloadBase, offset: u32, bytes: usize) -> Self {
        self.with(|e| {
            let store = e.nested_data_payload().push_base(base as u32).push_offset(offset);
            store.push_len(bytes as u32).push_sreg(FIRST).end_nested()
        })
    }

    /// Matches the first register against `value`. Only `value.len()` bytes are compared, so it can be a prefix.
    pub(super) fn compare(self, op: CmpOps, value: &[u8]) -> Self {
        self.with(|e| {
            let compare = e.nested_data_cmp().push_sreg(FIRST).push_op(op as u32);
            compare.nested_data().push_value(value).end_nested().end_nested()
        })
    }

    pub(super) fn equal(self, value: &[u8]) -> Self {
        self.compare(CmpOps::Eq, value)
    }

    /// Matches the full name of the input or output interface against `name`.
    pub(super) fn interface(self, key: MetaKeys, op: CmpOps, name: &str) -> Self {
        self.meta(key, FIRST).compare(op, &padded(name))
    }

    /// Loads a constant into `register`.
    pub(super) fn immediate(self, register: u32, value: &[u8]) -> Self {
        self.with(|e| {
            let set = e.nested_data_immediate().push_dreg(register);
            set.nested_data().push_value(value).end_nested().end_nested()
        })
    }

    /// Matches if the set contains the key that starts in the first register.
    pub(super) fn in_set(self, set: Set) -> Self {
        self.lookup(set, None, 0)
    }

    /// Matches if the set does not contain the key that starts in the first register.
    pub(super) fn not_in_set(self, set: Set) -> Self {
        self.lookup(set, None, LookupFlags::Invert as u32)
    }

    /// Replaces the key in the first register with its value in the map. A missing key does not match.
    pub(super) fn map(self, set: Set) -> Self {
        self.lookup(set, Some(FIRST), 0)
    }

    /// Looks up the key that starts in the first register. A map's value is stored in the register `into`.
    fn lookup(self, set: Set, into: Option<u32>, flags: u32) -> Self {
        self.with(|e| {
            // These setters look wrong on purpose. `netlink_bindings` numbers the attributes in the order of the
            // kernel's `nftables.yaml`, but the kernel itself has `NFTA_LOOKUP_SREG` second and `NFTA_LOOKUP_DREG`
            // third. So `push_set_id` sets the source register, and `push_sreg` sets the destination register.
            let mut lookup = e.nested_data_lookup().push_set(set.name).push_set_id(FIRST);
            if let Some(register) = into {
                lookup = lookup.push_sreg(register);
            }
            lookup.push_flags(flags).end_nested()
        })
    }

    /// Applies NAT with the address in the first register. For a range, the second register holds the last address.
    pub(super) fn nat(self, kind: u32, target: Nat) -> Self {
        self.with(|e| {
            let nat = e.nested_data_nat().push_type(kind).push_family(libc::AF_INET as u32);
            let nat = nat.push_reg_addr_min(FIRST);
            match target {
                Nat::Address => nat,
                Nat::Range(flags) => nat.push_reg_addr_max(SECOND).push_flags(flags),
            }
            .end_nested()
        })
    }

    pub(super) fn drop(self) -> Self {
        self.verdict(VerdictCode::Drop)
    }

    pub(super) fn accept(self) -> Self {
        self.verdict(VerdictCode::Accept)
    }

    fn verdict(self, verdict: VerdictCode) -> Self {
        self.with(|e| {
            let set = e.nested_data_immediate().push_dreg(Registers::RegVerdict as u32);
            let set = set.nested_data().nested_verdict().push_code(verdict as u32);
            set.end_nested().end_nested().end_nested()
        })
    }
}

/// What a NAT expression translates to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Nat {
    Address,
    /// A range of addresses, with the flags `NF_NAT_RANGE_*`.
    Range(u32),
}

/// Pads an interface name with zeros, as it appears in a register.
pub(super) fn padded(name: &str) -> [u8; NAME_BYTES] {
    let mut padded = [0; NAME_BYTES];
    padded[..name.len()].copy_from_slice(name.as_bytes());
    padded
}
