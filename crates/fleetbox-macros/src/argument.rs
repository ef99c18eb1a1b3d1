//! Owns the arguments of a test: which are machines, what they are called, and which come from the cases of rstest or
//! test-case. It must not know the options of the test itself.

use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::ext::IdentExt;
use syn::{Error, FnArg, Ident, Pat, PatType, Result, Signature, Type};

use crate::option::{for_every_vm, vm_option};

/// The most VMs that a test can take: `fleetbox::testing::Machines` has no longer tuples.
const VMS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Arguments {
    /// A variable for each machine, and its type without a reference.
    pub machines: Vec<Ident>,
    pub types: Vec<Type>,
    /// The other arguments, their types, and their attributes.
    pub plain: Vec<Ident>,
    pub plain_types: Vec<Type>,
    pub plain_attrs: Vec<Tokens>,
    /// What the body is called with.
    pub passed: Vec<Tokens>,
    /// The calls on `Test` that give the machines their names and their own options.
    pub calls: Tokens,
}

impl Arguments {
    /// Takes the attributes off the arguments. Without cases every argument must be a machine.
    pub(crate) fn take(signature: &mut Signature, has_cases: bool) -> Result<Self> {
        let (mut all, mut names, mut options) = (Self::default(), Vec::new(), Vec::new());
        for (at, input) in signature.inputs.iter_mut().enumerate() {
            let FnArg::Typed(PatType { attrs, pat, ty, .. }) = input else {
                return Err(Error::new_spanned(input, "a fleetbox test cannot take `self`"));
            };
            let own: Vec<_> =
                attrs.extract_if(.., |attribute| attribute.path().is_ident("vm")).collect();
            let name = if let Pat::Ident(pattern) = &**pat { Some(&pattern.ident) } else { None };
            let variable = format_ident!("argument_{at}");
            let (owned, borrow) = match &**ty {
                Type::Reference(reference) => (&*reference.elem, quote!(&)),
                owned => (owned, quote!()),
            };
            if has_cases
                && own.is_empty()
                && !is_type_named(owned, "Vm")
                && !is_type_named(owned, "Cluster")
            {
                let (attrs, name) = (std::mem::take(attrs), name.unwrap_or(&variable));
                all.plain.push(name.clone());
                all.plain_types.push((**ty).clone());
                all.plain_attrs.push(quote!(#(#attrs)*));
                all.passed.push(quote!(#name));
                continue;
            }
            let place = all.machines.len();
            for attribute in own {
                attribute.parse_nested_meta(|meta| {
                    options.push((place, vm_option(&meta)?));
                    Ok(())
                })?;
            }
            names.push(name.map_or_else(String::new, |name| {
                name.unraw().to_string().trim_matches('_').to_owned()
            }));
            all.passed.push(quote!(#borrow #variable));
            all.types.push(owned.clone());
            all.machines.push(variable);
        }
        if !(1..=VMS_MAX).contains(&names.len()) {
            let message = "a fleetbox test must take its VMs as arguments: `vm: Vm`, up to 16 VMs, or `nodes: \
                Cluster`; if it already does, an attribute such as #[rstest] or #[serial] removed them, so put \
                #[fleetbox::test] first";
            return Err(Error::new_spanned(&signature.ident, message));
        }
        for (place, call) in options {
            // A single argument may be a whole cluster.
            all.calls.extend(if names.len() == 1 {
                for_every_vm(&call)
            } else {
                quote!(.vm_at(#place, move |vm| vm #call))
            });
        }
        if names.len() > 1 || is_type_named(&all.types[0], "Vm") {
            all.calls.extend(quote!(.names([#(#names),*])));
        }
        Ok(all)
    }

    /// The pattern and the type of a closure's argument that has all machines.
    pub(crate) fn closure(&self) -> (Tokens, Tokens) {
        match (&self.machines[..], &self.types[..]) {
            ([machine], [kind]) => (quote!(#machine), quote!(#kind)),
            (machines, kinds) => (quote!((#(#machines),*)), quote!((#(#kinds),*))),
        }
    }
}

pub(crate) fn is_type_named(kind: &Type, name: &str) -> bool {
    quote!(#kind).to_string().rsplit([' ', ':']).next() == Some(name)
}
