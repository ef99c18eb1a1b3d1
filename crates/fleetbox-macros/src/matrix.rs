//! Owns matrices: the lists `images`, `kernels` and `backends` become one named case for each combination. It must not write
//! the tests.

use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::meta::ParseNestedMeta;
use syn::{Error, Expr, Ident, Result};

use crate::option::{backend, option_name, string_literal};

/// The name of each case, and its calls on `VmBuilder`. A test without lists has no case.
#[derive(Default)]
pub(crate) struct Matrix(pub Vec<(Ident, Tokens)>);

impl Matrix {
    /// Combines the cases so far with the values of one more list.
    pub(crate) fn add(&mut self, meta: &ParseNestedMeta<'_>) -> Result<()> {
        let values = match meta.value()?.parse()? {
            Expr::Array(list) if !list.elems.is_empty() => list.elems,
            other => {
                return Err(Error::new_spanned(
                    other,
                    "expected a list of values in brackets; each value becomes a separate test",
                ));
            }
        };
        let mut cases: Vec<(Ident, Tokens)> = Vec::new();
        for entry in &values {
            let (named, value) = if let Expr::Assign(pair) = entry {
                (&*pair.left, &*pair.right)
            } else {
                (entry, entry)
            };
            let word = case_name(named);
            if cases.iter().any(|(known, _)| *known == word) {
                return Err(Error::new_spanned(
                    entry,
                    format!("two tests would be named {word}; rename one with `name = value`"),
                ));
            }
            let call = match option_name(meta).as_str() {
                "images" => quote!(.image(#value)),
                "kernels" => quote!(.kernel(#value)),
                _ => backend(value)?,
            };
            cases.push((word, call));
        }
        if !self.0.is_empty() {
            let pairs = self.0.iter().flat_map(|before| cases.iter().map(move |new| (before, new)));
            cases = pairs
                .map(|((a, first), (b, second))| (format_ident!("{a}_{b}"), quote!(#first #second)))
                .collect();
        }
        self.0 = cases;
        Ok(())
    }
}

/// A function's name for a value: `debian_13` for `"debian-13"`, `qemu` for `Backend::Qemu`.
fn case_name(value: &Expr) -> Ident {
    let code = quote!(#value).to_string();
    let last = code.rsplit("::").next().unwrap_or_default();
    let text =
        string_literal(value).map_or_else(|| last.to_owned(), |text| text.value()).to_lowercase();
    let parts: Vec<_> =
        text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty()).collect();
    let word = parts.join("_");
    // A name cannot begin with a digit or be a keyword.
    let valid = word.starts_with(char::is_alphabetic).then(|| syn::parse_str(&word).ok()).flatten();
    valid.unwrap_or_else(|| format_ident!("v{word}"))
}
