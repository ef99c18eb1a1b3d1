//! Owns the expressions that fleetbox's nftables rules are made of (nft(8); attributes as in the kernel's
//! `linux/netfilter/nf_tables.h`): loading a register, comparing, looking up, and verdicts. It must not know what a
//! rule is for.

use std::ffi::CStr;

use netlink_bindings::builtin::PushDummy;
use netlink_bindings::nftables::{
    Chained, CmpOps, CtKeys, LookupFlags, MetaKeys, Nfgenmsg, PayloadBase, PushExprAttrs,
    PushExprListAttrs, PushRuleAttrs, PushSetelemListAttrs, Registers, SetFlags, VerdictCode,
};

use crate::holder::net::port::PortChange;

/// `IFNAMSIZ`: an interface's name fills a register of this size.
pub(super) const NAME_BYTES: usize = 16;
pub(super) const FIRST: u32 = Registers::Reg1 as u32;
/// The register after the first, so that both together are one key.
pub(super) const SECOND: u32 = Registers::Reg2 as u32;
/// `NFT_NAT_SNAT`, `NFT_NAT_DNAT`.
pub(super) const NAT_SOURCE: u32 = 0;
pub(super) const NAT_DESTINATION: u32 = 1;
/// The families of rules: for IPv4, for both IPv4 and IPv6, and for frames between the ports of a bridge
/// (`NFPROTO_BRIDGE`).
pub(super) const FAMILY_IPV4: u8 = libc::AF_INET as u8;
pub(super) const FAMILY_INET: u8 = libc::NFPROTO_INET as u8;
pub(super) const FAMILY_BRIDGE: u8 = 7;

/// The type of a part of a key or of a value: the number that nft(8) shows (`enum datatypes` in its source), and the
/// bytes that it fills in registers of four bytes.
pub(super) type PartType = (u32, usize);
pub(super) const TYPE_IPV4: PartType = (7, 4);
pub(super) const TYPE_IPV6: PartType = (8, 16);
pub(super) const TYPE_ETHER: PartType = (9, 8);
pub(super) const TYPE_MARK: PartType = (19, 4);
pub(super) const TYPE_IFNAME: PartType = (41, NAME_BYTES);
/// The bits for each type of a joined key (`TYPE_BITS` of nft(8)).
const TYPE_BITS: u32 = 6;

/// A chain, and the hook where frames or packets enter it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Chain {
    pub name: &'static CStr,
    pub kind: &'static CStr,
    pub hook: u32,
    pub priority: i32,
}

/// A set of keys; with a type of values it is a map.
#[derive(Debug, Clone, Copy)]
pub(super) struct Set {
    pub name: &'static CStr,
    /// A number that differs between the sets of a batch.
    pub id: u32,
    pub key: &'static [PartType],
    pub value: Option<PartType>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RuleTable {
    pub name: &'static CStr,
    pub family: u8,
}

/// An element of a set: its key, and its value if the set is a map.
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
            .push_key_type(set.key.iter().fold(0, |all, (kind, _)| all << TYPE_BITS | kind))
            .push_key_len(set.key.iter().map(|(_, bytes)| *bytes as u32).sum())
            .push_id(set.id);
        if let Some((kind, bytes)) = set.value {
            encoded.push_data_type(kind).push_data_len(bytes as u32);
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

    /// Adds the rule that drops whatever the chain's earlier rules left.
    pub(super) fn drop_rest(self, batch: &mut Chained<'static>, chain: &CStr) {
        self.add_rule(batch, chain, |rule| rule.verdict(VerdictCode::Drop));
    }

    /// Adds the elements to the set, or removes those with their keys.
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
    fn with(
        self,
        expression: impl FnOnce(PushExprAttrs<Expressions<'a>>) -> PushDummy<Expressions<'a>>,
    ) -> Self {
        Self(expression(self.0.nested_elem()).end_nested())
    }

    pub(super) fn meta(self, key: MetaKeys, into: u32) -> Self {
        self.with(|e| e.nested_data_meta().push_dreg(into).push_key(key as u32).end_nested())
    }

    /// Sets the packet's mark to the first register.
    pub(super) fn set_mark(self) -> Self {
        let mark = MetaKeys::Mark as u32;
        self.with(|e| e.nested_data_meta().push_key(mark).push_sreg(FIRST).end_nested())
    }

    pub(super) fn ct_direction(self) -> Self {
        let direction = CtKeys::Direction as u32;
        self.with(|e| e.nested_data_ct().push_dreg(FIRST).push_key(direction).end_nested())
    }

    pub(super) fn payload(self, base: PayloadBase, offset: u32, bytes: usize, into: u32) -> Self {
        self.with(|e| {
            let load = e.nested_data_payload().push_dreg(into).push_base(base as u32);
            load.push_offset(offset).push_len(bytes as u32).end_nested()
        })
    }

    /// Writes the first bytes of the first register over that part of the packet.
    pub(super) fn overwrite(self, base: PayloadBase, offset: u32, bytes: usize) -> Self {
        self.with(|e| {
            let store = e.nested_data_payload().push_base(base as u32).push_offset(offset);
            store.push_len(bytes as u32).push_sreg(FIRST).end_nested()
        })
    }

    /// Continues the rule if the comparison of the first register is true.
    pub(super) fn compare(self, op: CmpOps, value: &[u8]) -> Self {
        self.with(|e| {
            let compare = e.nested_data_cmp().push_sreg(FIRST).push_op(op as u32);
            compare.nested_data().push_value(value).end_nested().end_nested()
        })
    }

    pub(super) fn equal(self, value: &[u8]) -> Self {
        self.compare(CmpOps::Eq, value)
    }

    /// Continues the rule if the comparison of the interface's name is true.
    pub(super) fn interface(self, key: MetaKeys, op: CmpOps, name: &str) -> Self {
        self.meta(key, FIRST).compare(op, &padded(name))
    }

    pub(super) fn immediate(self, register: u32, value: &[u8]) -> Self {
        self.with(|e| {
            let set = e.nested_data_immediate().push_dreg(register);
            set.nested_data().push_value(value).end_nested().end_nested()
        })
    }

    /// Continues the rule if the key that begins in the first register is in the set.
    pub(super) fn in_set(self, set: Set) -> Self {
        self.lookup(set, None, 0)
    }

    /// Continues the rule if that key is not in the set.
    pub(super) fn not_in_set(self, set: Set) -> Self {
        self.lookup(set, None, LookupFlags::Invert as u32)
    }

    /// Loads the map's value for the key into the first register, and continues the rule if there is a value.
    pub(super) fn map(self, set: Set) -> Self {
        self.lookup(set, Some(FIRST), 0)
    }

    /// The crate numbers the attributes as the kernel's documentation lists them (`nftables.yaml`), but the
    /// kernel has `NFTA_LOOKUP_SREG` second and `NFTA_LOOKUP_DREG` third.
    fn lookup(self, set: Set, into: Option<u32>, flags: u32) -> Self {
        self.with(|e| {
            let mut lookup = e.nested_data_lookup().push_set(set.name).push_set_id(FIRST);
            if let Some(register) = into {
                lookup = lookup.push_sreg(register);
            }
            lookup.push_flags(flags).end_nested()
        })
    }

    /// Translates to the address in the first register. The second register has the end of the range of addresses, if
    /// `more` says so.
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

/// What is translated.
#[derive(Debug, Clone, Copy)]
pub(super) enum Nat {
    Address,
    /// A range of addresses, with the flags `NF_NAT_RANGE_*`.
    Range(u32),
}

/// An interface's name in the form of a register.
pub(super) fn padded(name: &str) -> [u8; NAME_BYTES] {
    let mut padded = [0; NAME_BYTES];
    padded[..name.len()].copy_from_slice(name.as_bytes());
    padded
}
