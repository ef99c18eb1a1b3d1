//! Provides the `words!` macro, which defines an enum together with a stable name, or *word*, for each variant.
//!
//! Words appear on command lines and in JSON output. Writing each one next to its variant keeps printing and parsing in
//! agreement.

/// An enum that `words!` has defined, and that can therefore be parsed from a word.
pub(crate) trait Worded: Sized {
    /// Returns the variant that `word` names, if there is one.
    fn of_word(word: &str) -> Option<Self>;
}

/// Defines an enum, its `as_str` method, and its implementations of `Display` and [`Worded`].
///
/// ```text
/// words! {
///     pub enum BootCause {
///         Panic = "panic" => "the kernel panicked",
///         Silent = "silent",
///     }
///     pub fn as_str;
/// }
/// ```
///
/// `as_str` returns the word after `=`. `Display` prints the text after `=>`, or the word if there is no such text. The
/// last line gives `as_str` its visibility and documentation.
macro_rules! words {
    (
        $(#[$meta:meta])*
        $vis:vis enum $name:ident {
            $($(#[$variant_meta:meta])* $variant:ident = $word:literal $(=> $text:literal)?,)+
        }
        $(#[$as_str_meta:meta])*
        $as_str_vis:vis fn as_str;
    ) => {
        $(#[$meta])*
        $vis enum $name {
            $($(#[$variant_meta])* $variant,)+
        }

        impl $name {
            $(#[$as_str_meta])*
            #[must_use]
            $as_str_vis fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $word,)+ }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self { $(Self::$variant => words!(@ $word $($text)?),)+ })
            }
        }

        impl $crate::base::words::Worded for $name {
            fn of_word(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)+ _ => None }
            }
        }
    };
    // These internal rules choose what `Display` prints for one variant.
    (@ $word:literal) => { $word };
    (@ $word:literal $text:literal) => { $text };
}
pub(crate) use words;
