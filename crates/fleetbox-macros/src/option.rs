//! Translates each option of `#[fleetbox::test(…)]` and `#[vm(…)]` into the tokens of a method call.
//!
//! A test option becomes a call on `fleetbox::testing::Test`, and a VM option a call on `VmBuilder`: `cpus = 2` becomes
//! `.cpus(2)`. Literals such as `"1m30s"` are parsed here, so that a bad one is a compile error. In the generated code,
//! `__fleetbox` is an alias for the library, which `expand` declares.

use std::time::Duration;

use proc_macro2::TokenStream as Tokens;
use quote::quote;
use syn::meta::ParseNestedMeta;
use syn::punctuated::Punctuated;
use syn::{Expr, Lit, LitInt, LitStr, Result, Token, parenthesized};

use crate::value;

/// The options that call the `VmBuilder` method of the same name, written as `name = value` or `name(values…)`.
const BUILDER_METHODS: [&str; 41] = [
    "image",
    "container",
    "cpus",
    "memory_mib",
    "disk_gib",
    "durable",
    "nic",
    "nic_slots",
    "mtu",
    "ca_certificate",
    "proxy",
    "allow_foreign_senders",
    "kernel",
    "initrd",
    "kernel_args",
    "modules",
    "gdb",
    "lean",
    "keep_failed",
    "no_agent",
    "disk",
    "disk_slots",
    "mount",
    "mount_read_only",
    "tpm",
    "smbios_string",
    "rtc_base",
    "cpu_model",
    "cpu_topology",
    "numa_nodes",
    "hugepages",
    "qemu_args",
    "cloud_hypervisor_args",
    "user_data",
    "vendor_data",
    "timezone",
    "locale",
    "packages",
    "file",
    "run_once",
    "console_login",
];
/// The builder methods that may also be written as just `name`, which means `name = true`.
const BOOLEAN_OPTIONS: [&str; 8] = [
    "no_agent",
    "durable",
    "allow_foreign_senders",
    "gdb",
    "lean",
    "keep_failed",
    "tpm",
    "hugepages",
];

pub(crate) fn option_name(meta: &ParseNestedMeta<'_>) -> String {
    meta.path.get_ident().map_or_default(ToString::to_string)
}

/// Turns an option of a test into a call on `Test`.
pub(crate) fn test_option(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    match option_name(meta).as_str() {
        "vms" => match meta.value()?.parse()? {
            Expr::Array(names) => Ok(quote!(.names(#names))),
            count if string_literal(&count).is_some() => {
                Err(meta.error("expected a number or a list of names"))
            }
            count => Ok(quote!(.vms(#count))),
        },
        "timeout" => {
            let limit = duration(meta)?;
            Ok(quote!(.timeout(#limit)))
        }
        "requires" => requires(meta),
        "with" => {
            let configure: Expr = meta.value()?.parse()?;
            Ok(quote!(.vm(#configure)))
        }
        "allow_health" | "from" | "compose" | "services" => {
            let method = &meta.path;
            let value: Expr = meta.value()?.parse()?;
            Ok(quote!(.#method(#value)))
        }
        "flavor" => match meta.value()?.parse::<LitStr>()?.value().as_str() {
            "multi_thread" => Ok(quote!(.multi_thread())),
            "current_thread" => Ok(quote!()),
            _ => Err(meta.error("use \"multi_thread\" or \"current_thread\"")),
        },
        _ => vm_option(meta).map(|call| for_every_vm(&call)),
    }
}

/// Turns an option of a VM into a call on `VmBuilder`.
pub(crate) fn vm_option(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    let method = &meta.path;
    match option_name(meta).as_str() {
        // These options have a syntax of their own, or a name that differs from their method's.
        "backend" => backend(&meta.value()?.parse()?),
        "firmware" => firmware(&meta.value()?.parse()?),
        "via" => via(&meta.value()?.parse()?),
        "memory" => memory(&meta.value()?.parse()?),
        "cold" => Ok(quote!(.warm(false))),
        "host_port" => host_port(meta),
        "egress" => egress(meta),
        "fixture" => fixture(meta),
        name if !BUILDER_METHODS.contains(&name) => Err(meta.error(format!(
            "unknown option; the VM options are {}, memory, backend, firmware, via, cold, fixture, host_port and egress; \
             the test options are vms, with, timeout, setup, setup_inputs, setup_inputs_complete, setup_exclude, \
             setup_env, setup_value, setup_timeout, from, compose, services, images, kernels, backends, flavor, crate, requires(…) and allow_health",
            BUILDER_METHODS.join(", ")
        ))),
        _ if meta.input.peek(syn::token::Paren) => {
            let content;
            parenthesized!(content in meta.input);
            let values: Tokens = content.parse()?;
            Ok(quote!(.#method(#values)))
        }
        name if BOOLEAN_OPTIONS.contains(&name) && !meta.input.peek(Token![=]) => Ok(quote!(.#method(true))),
        _ => {
            let value: Expr = meta.value()?.parse()?;
            Ok(quote!(.#method(#value)))
        }
    }
}

/// Returns the value if it is a string literal.
///
/// `macro_rules` wraps the values that it passes on in an invisible group, which a match on `Expr::Lit` would miss.
/// Parsing the tokens again looks through that group.
pub(crate) fn string_literal(value: &Expr) -> Option<LitStr> {
    syn::parse2(quote!(#value)).ok()
}

/// Parses an option's value as a duration: either a literal such as `"5m"`, or any expression of type `Duration`.
pub(crate) fn duration(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    let value: Expr = meta.value()?.parse()?;
    let Ok(literal) = syn::parse2(quote!(#value)) else { return Ok(quote!(#value)) };
    let limit = parse_duration(&literal)?;
    let seconds = limit.as_secs();
    let nanoseconds = limit.subsec_nanos();
    Ok(quote!(::core::time::Duration::new(#seconds, #nanoseconds)))
}

/// Wraps a call on `VmBuilder` in a call on `Test` that applies it to every VM.
pub(crate) fn for_every_vm(call: &Tokens) -> Tokens {
    quote!(.vm(move |vm| vm #call))
}

/// `memory = "512M"`.
fn memory(size: &LitStr) -> Result<Tokens> {
    match value::whole(&size.value(), value::MIB, 1, u32::MAX) {
        Ok(mib) => Ok(quote!(.memory_mib(#mib))),
        Err(problem) => {
            Err(syn::Error::new(size.span(), format!("the `memory` value is {problem}")))
        }
    }
}

/// `firmware = "uefi"`.
fn firmware(value: &Expr) -> Result<Tokens> {
    let Some(word) = string_literal(value) else { return Ok(quote!(.firmware(#value))) };
    let firmware = match word.value().as_str() {
        "uefi" => quote!(Uefi),
        "secure-boot" => quote!(SecureBoot),
        "bios" => quote!(Bios),
        _ => return Err(syn::Error::new(word.span(), "use \"uefi\", \"secure-boot\" or \"bios\"")),
    };
    Ok(quote!(.firmware(__fleetbox::Firmware::#firmware)))
}

/// `via = "agent"`.
fn via(value: &Expr) -> Result<Tokens> {
    let Some(word) = string_literal(value) else { return Ok(quote!(.via(#value))) };
    match word.value().as_str() {
        "ssh" => Ok(quote!(.via(__fleetbox::Via::Ssh))),
        "agent" => Ok(quote!(.via(__fleetbox::Via::Agent))),
        _ => Err(syn::Error::new(word.span(), "use \"ssh\" or \"agent\"")),
    }
}

/// `backend = "qemu"`.
pub(crate) fn backend(value: &Expr) -> Result<Tokens> {
    let Some(word) = string_literal(value) else { return Ok(quote!(.backend(#value))) };
    let backend = match word.value().as_str() {
        "cloud-hypervisor" => quote!(CloudHypervisor),
        "qemu" => quote!(Qemu),
        "vz" => quote!(Vz),
        "fake" => quote!(Fake),
        _ => {
            return Err(syn::Error::new(
                word.span(),
                "use \"cloud-hypervisor\", \"qemu\" or \"vz\"",
            ));
        }
    };
    Ok(quote!(.backend(__fleetbox::Backend::#backend)))
}

/// `host_port = 5432`, or `host_port(5432, 6379)` for several.
fn host_port(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    let ports = if meta.input.peek(syn::token::Paren) {
        let content;
        parenthesized!(content in meta.input);
        Punctuated::<LitInt, Token![,]>::parse_terminated(&content)?.into_iter().collect()
    } else {
        vec![meta.value()?.parse::<LitInt>()?]
    };
    let mut calls = quote!();
    for port in ports {
        match port.base10_parse::<u16>()? {
            0 => {
                return Err(syn::Error::new(
                    port.span(),
                    "a port must be a number from 1 to 65535",
                ));
            }
            port => calls.extend(quote!(.host_port(#port))),
        }
    }
    Ok(calls)
}

/// `egress = "deny"`, or `egress("deb.debian.org", "10.0.0.0/8")` for what is allowed.
fn egress(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    if meta.input.peek(syn::token::Paren) {
        let content;
        parenthesized!(content in meta.input);
        let allowed = Punctuated::<LitStr, Token![,]>::parse_separated_nonempty(&content)?;
        return Ok(quote!(.egress(__fleetbox::Egress::only([#allowed]))));
    }
    let word: LitStr = meta.value()?.parse()?;
    if word.value() != "deny" {
        let message = "write egress = \"deny\", or egress(\"deb.debian.org\", …)";
        return Err(syn::Error::new(word.span(), message));
    }
    Ok(quote!(.egress(__fleetbox::Egress::Deny)))
}

/// `fixture = "host:guest"` or `fixture("host", "guest")`. The suffix `:modes` keeps the files' permission bits.
fn fixture(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    if meta.input.peek(syn::token::Paren) {
        let content;
        parenthesized!(content in meta.input);
        let host: LitStr = content.parse()?;
        content.parse::<Token![,]>()?;
        let guest: LitStr = content.parse()?;
        return Ok(quote!(.fixture(#host, #guest)));
    }

    let literal: LitStr = meta.value()?.parse()?;
    let error = |message: String| syn::Error::new(literal.span(), message);
    let pair = value::PathPair::fixture(&literal.value()).map_err(|problem| {
        error(format!("the fixture is {problem}; {}", problem.hint.unwrap_or_default()))
    })?;
    let host = &pair.host;
    let guest = &pair.guest;
    if host.is_empty() || !guest.starts_with('/') {
        return Err(error("write a fixture as \"HOST:/GUEST\"".to_owned()));
    }
    Ok(if pair.has("modes") {
        quote!(.fixtures([__fleetbox::Fixture::new(#host, #guest).preserve_modes()]))
    } else {
        quote!(.fixture(#host, #guest))
    })
}

/// `requires(kvm, disk_faults)`. A *feature* belongs to the host, and the test is skipped without it. A *capability*
/// belongs to a backend, and decides which one the VMs use.
fn requires(meta: &ParseNestedMeta<'_>) -> Result<Tokens> {
    let mut calls = quote!();
    meta.parse_nested_meta(|word| {
        let feature = |kind| quote!(.requires(__fleetbox::testing::Requirement::#kind));
        let capability = |kind| for_every_vm(&quote!(.needs(__fleetbox::Capability::#kind)));
        calls.extend(match word.path.get_ident().map(ToString::to_string).as_deref() {
            Some("nested") => feature(quote!(Nested)),
            Some("netem") => feature(quote!(Netem)),
            Some("kvm") => feature(quote!(Kvm)),
            Some("host_command") => feature(quote!(HostCommand)),
            Some("disk_faults") => capability(quote!(DiskFaults)),
            Some("disk_loss") => capability(quote!(DiskLoss)),
            Some("hot_plug") => capability(quote!(HotPlug)),
            Some("snapshot") => capability(quote!(Snapshot)),
            Some("disks") => capability(quote!(Disks)),
            Some("hardware") => capability(quote!(Hardware)),
            Some("debug") => capability(quote!(Debug)),
            Some("console") => capability(quote!(Console)),
            Some("mounts") => capability(quote!(Mounts)),
            _ => {
                let known = "nested, netem, kvm, host_command, disk_faults, disk_loss, hot_plug, snapshot, disks, hardware, debug, console or mounts";
                return Err(word.error(format!("unknown requirement; a test can require {known}")));
            }
        });
        Ok(())
    })?;
    Ok(calls)
}

/// Parses a number of seconds, or a string such as `"90s"` or `"1m30s"`.
fn parse_duration(literal: &Lit) -> Result<Duration> {
    let error = |message: String| syn::Error::new(literal.span(), message);
    let text = match literal {
        // Rust reads `5m` as a number with a suffix.
        Lit::Int(number) => format!("{}{}", number.base10_digits(), number.suffix()),
        Lit::Str(text) => text.value(),
        _ => {
            return Err(error(
                "expected a number of seconds or a string such as \"1m30s\"".to_owned(),
            ));
        }
    };
    value::time(&text).map_err(|refused| {
        error(format!("{text:?} is {refused}; {}", refused.hint.unwrap_or_default()))
    })
}

#[cfg(test)]
mod tests {
    use crate::expand::expand;
    use proc_macro2::TokenStream as Tokens;
    use quote::quote;

    fn said(options: Tokens) -> syn::Result<String> {
        let item = quote!(
            async fn t(vm: Vm) {}
        );
        expand(options, item).map(|out| out.to_string())
    }

    #[test]
    fn options_become_calls() {
        for (options, call) in [
            (quote!(vms = 1), ". vms (1)"),
            (quote!(timeout = 90), "Duration :: new (90u64 , 0u32)"),
            (quote!(timeout = "1m30s"), "Duration :: new (90u64 , 0u32)"),
            (quote!(timeout = "500ms"), "Duration :: new (0u64 , 500000000u32)"),
            (quote!(requires(nested, kvm)), "Requirement :: Nested) . requires"),
            (quote!(requires(disk_loss)), ". needs (__fleetbox :: Capability :: DiskLoss)"),
            (quote!(backend = "cloud-hypervisor"), "Backend :: CloudHypervisor)"),
            (quote!(allow_health = "segfault"), ". allow_health (\"segfault\")"),
            (quote!(fixture = "a:b:/c"), ". fixture (\"a:b\" , \"/c\")"),
            (quote!(fixture("a", "/c")), ". fixture (\"a\" , \"/c\")"),
            (quote!(fixture = "a:/c:ro,modes"), "(\"a\" , \"/c\") . preserve_modes"),
            (quote!(host_port = 5432), ". host_port (5432u16)"),
            (quote!(host_port(80, 443)), ". host_port (80u16) . host_port (443u16)"),
            (quote!(egress = "deny"), ". egress (__fleetbox :: Egress :: Deny)"),
            (quote!(egress("a:80", "b")), "Egress :: only ([\"a:80\" , \"b\"])"),
            (quote!(ca_certificate = "corp.pem"), ". ca_certificate (\"corp.pem\")"),
            (quote!(proxy = "http://p:1"), ". proxy (\"http://p:1\")"),
            (quote!(nic = "back"), ". nic (\"back\")"),
            (quote!(mtu = 9000), ". mtu (9000)"),
            (quote!(nic_slots = 1), ". nic_slots (1)"),
            (quote!(tpm, gdb = false), ". tpm (true)) . vm (move | vm | vm . gdb (false)"),
            (quote!(cpu_topology(2, 2, 1)), ". cpu_topology (2 , 2 , 1)"),
            (quote!(allow_foreign_senders), ". allow_foreign_senders (true)"),
        ] {
            let out = said(options).unwrap();
            assert!(out.contains(call), "{out}");
        }
    }

    #[test]
    fn what_is_not_understood_is_refused() {
        for options in [
            quote!(wrong = 1),
            quote!(requires(gpu)),
            quote!(backend = "vmware"),
            quote!(memory = "much"),
            quote!(flavor = "sweet"),
            quote!(images = []),
            quote!(images = IMAGES),
            quote!(images = ["a-1", "a.1"]),
            quote!(setup_inputs = ["a"]),
            quote!(setup = nowhere),
            quote!(timeout = "5 parsecs"),
            quote!(timeout = 0),
            quote!(timeout = true),
            quote!(fixture = "nowhere"),
            quote!(fixture = ":/c"),
            quote!(vms = "three"),
            quote!(host_port = 0),
            quote!(host_port = 70000),
            quote!(host_port(80, "x")),
            quote!(egress = "x.org"),
            quote!(egress()),
        ] {
            assert!(said(options.clone()).is_err(), "{options}");
        }
    }
}
