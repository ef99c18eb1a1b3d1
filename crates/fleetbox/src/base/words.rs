//! Owns the form of enums whose variants have a stable word each. It must not know any of these words.

/// An enum whose variants can be found by their words.
pub(crate) trait Worded: Sized {
    /// The variant with that word.
    fn of_word(word: &str) -> Option<Self>;
}

/// Defines an enum with the word of each variant beside it, and the function that returns the word. `Display` prints
/// the text after `=>`, or the word if there is no such text.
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
    (@ $word:literal) => { $word };
    (@ $word:literal $text:literal) => { $text };
}
pub(crate) use words;
