//! Works out which menu entry GRUB would boot if nobody pressed a key.
//!
//! `grub.cfg` is a script in a shell-like language. It typically loads saved variables from the file `grubenv`,
//! computes the variable `default` from them, and declares the menu:
//!
//! ```text
//! if [ -s $prefix/grubenv ]; then load_env; fi
//! set default="${saved_entry}"
//! menuentry 'Debian' --id debian {
//!     linux /boot/vmlinuz-6.1 root=UUID=1234 ro
//!     initrd /boot/initrd.img-6.1
//! }
//! submenu 'Advanced options' { menuentry ... }
//! ```
//!
//! Finding the default therefore takes a small interpreter. It handles only variables, `if`, `load_env` and the menu,
//! and ignores every other command. Within a menu entry, conditions are not evaluated and the first kernel counts. The
//! script is untrusted, and nothing here does I/O.
//!
//! fleetbox does not run GRUB itself, because starting the kernel directly is faster and needs no firmware.

use std::collections::HashMap;

use super::entry::BootEntry;

/// The limit on the total length of all variable expansions. Without it, repeating `a=$a$a` would exhaust the memory.
/// Beyond the limit, variables expand to nothing.
const EXPANDED_BYTES_MAX: usize = 1 << 20;
/// The deepest level of submenus in which the default is looked for.
const SUBMENUS_MAX: usize = 8;
/// Saved variables that select an entry for one boot only, as `grub-reboot` does. GRUB clears them on the disk after
/// use. fleetbox never writes to the disk, so it ignores them rather than apply them at every boot.
const ONE_BOOT_VARIABLES: [&str; 2] = ["next_entry", "prev_saved_entry"];

/// The result of running `grub.cfg`.
#[derive(Debug, Default)]
pub(super) struct GrubMenu {
    /// The entries and submenus of all levels, in the order of the script.
    items: Vec<MenuItem>,
    /// The variable `default`: an item's ID, title or index, or a path of those through submenus, such as `1>2`.
    pub default: String,
}

/// A `menuentry` or a `submenu`.
#[derive(Debug)]
struct MenuItem {
    /// The index of the enclosing submenu in `GrubMenu::items`.
    parent: Option<usize>,
    title: String,
    id: String,
    /// `None` for a submenu, and for an entry that does not boot Linux.
    boot_entry: Option<BootEntry>,
}

/// An open pair of braces.
#[derive(Clone, Copy)]
enum GrubBlock {
    /// The body of the menu item with this index.
    Item(usize),
    /// A function, or a menu item in a branch that is not taken.
    Ignored,
}

impl GrubMenu {
    /// Runs the script `config`. `grubenv` is the content of that file, or empty if it does not exist.
    pub(super) fn parse(config: &str, grubenv: &str) -> Self {
        let mut script = GrubScript { rest: config, grubenv, ..GrubScript::default() };
        let mut menu = Self::default();
        let mut open_blocks: Vec<GrubBlock> = Vec::new();

        while let Some(command) = script.next_command() {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            let enclosing = open_blocks.last().copied();
            match words.as_slice() {
                ["}"] => {
                    open_blocks.pop();
                }
                ["menuentry" | "submenu", arguments @ .., "{"] if !script.is_skipping() => {
                    let parent = match enclosing {
                        Some(GrubBlock::Item(index)) => Some(index),
                        Some(GrubBlock::Ignored) | None => None,
                    };
                    open_blocks.push(GrubBlock::Item(menu.items.len()));
                    menu.items.push(MenuItem::new(parent, arguments));
                }
                // Track any other block too, so that its `}` does not close a menu item.
                [.., "{"] => open_blocks.push(GrubBlock::Ignored),
                // Only commands at the top level are run. GRUB runs the others later, if at all.
                [name, arguments @ ..] => match enclosing {
                    None => script.run(&words),
                    Some(GrubBlock::Item(index)) => {
                        menu.items[index].apply_command(name, arguments);
                    }
                    Some(GrubBlock::Ignored) => {}
                },
                [] => {}
            }
        }

        menu.default = script.variables.remove("default").unwrap_or_default();
        menu
    }

    /// Returns the default entry. If that does not boot Linux, returns the first entry that does.
    pub(super) fn default_entry(&self) -> Option<&BootEntry> {
        // Follow the path in `default`, one submenu per iteration.
        let mut parent = None;
        let mut path = self.default.as_str();
        for _ in 0..SUBMENUS_MAX {
            let (selector, rest) = path.split_once('>').unwrap_or((path, ""));
            let Some(index) = self.select_item(parent, selector) else { break };
            if let Some(entry) = &self.items[index].boot_entry {
                return Some(entry);
            }
            // Descend into the submenu. An entry for another system has no children, so the next lookup ends the loop.
            parent = Some(index);
            path = rest;
        }
        self.items.iter().find_map(|item| item.boot_entry.as_ref())
    }

    /// Finds the child of `parent` that `selector` names by ID, title or position. Falls back to the first child.
    fn select_item(&self, parent: Option<usize>, selector: &str) -> Option<usize> {
        let children: Vec<usize> =
            (0..self.items.len()).filter(|index| self.items[*index].parent == parent).collect();

        if let Some(index) = children.iter().find(|index| self.items[**index].is_named(selector)) {
            return Some(*index);
        }
        let position: usize = selector.parse().unwrap_or(0);
        children.get(position).or(children.first()).copied()
    }
}

impl MenuItem {
    /// `arguments` are the words between `menuentry` or `submenu` and the opening brace.
    fn new(parent: Option<usize>, arguments: &[&str]) -> Self {
        let title = arguments.first().copied().unwrap_or_default();
        let mut from_id_option = arguments.iter().copied().skip_while(|word| *word != "--id");
        let id = from_id_option.nth(1).unwrap_or_default();
        Self { parent, title: title.to_owned(), id: id.to_owned(), boot_entry: None }
    }

    fn is_named(&self, name: &str) -> bool {
        !name.is_empty() && (self.id == name || self.title == name)
    }

    /// Records the first `linux` command in the entry's body, and the first `initrd` command after it.
    fn apply_command(&mut self, command: &str, arguments: &[&str]) {
        match (command, &mut self.boot_entry) {
            ("linux" | "linuxefi" | "linux16", None) => {
                let mut words = arguments.iter().map(|word| (*word).to_owned());
                let Some(kernel) = words.next() else { return };
                self.boot_entry = Some(BootEntry { kernel, initrd: None, args: words.collect() });
            }
            // If there are several files, the last one is the initrd, and the others are early microcode.
            ("initrd" | "initrdefi" | "initrd16", Some(entry)) if entry.initrd.is_none() => {
                entry.initrd = arguments.last().map(|word| (*word).to_owned());
            }
            _ => {}
        }
    }
}

/// The tokenizer and interpreter. They share their state, because splitting a command into words expands variables
/// that earlier commands have set.
#[derive(Default)]
struct GrubScript<'a> {
    /// The part of the script that has not been read yet.
    rest: &'a str,
    grubenv: &'a str,
    variables: HashMap<String, String>,
    expanded_bytes: usize,
    /// The open `if` statements, the innermost last.
    conditions: Vec<IfBlock>,
}

struct IfBlock {
    /// Whether the current branch is being run.
    is_active: bool,
    /// Whether the current branch or an earlier one was chosen, so that all later ones are skipped.
    branch_taken: bool,
}

impl GrubScript<'_> {
    /// Whether the current command is in a branch that is not taken.
    fn is_skipping(&self) -> bool {
        self.conditions.iter().any(|condition| !condition.is_active)
    }

    /// Runs one top-level command. The keywords of `if` are tracked even in a skipped branch, to keep the nesting
    /// right.
    fn run(&mut self, mut words: &[&str]) {
        // `then` and `else` can be followed by a command on the same line. A hostile script can repeat them, so
        // recursion would overflow the stack.
        while let [keyword @ ("then" | "else"), rest @ ..] = words {
            if *keyword == "else" {
                self.enter_next_branch(true);
            }
            words = rest;
        }

        let [command, arguments @ ..] = words else { return };
        match (*command, arguments) {
            ("if", condition) => {
                let is_active = self.evaluate(condition);
                self.conditions.push(IfBlock { is_active, branch_taken: is_active });
            }
            ("elif", condition) => self.enter_next_branch(self.evaluate(condition)),
            ("fi", _) => {
                self.conditions.pop();
            }
            _ if self.is_skipping() => {}
            ("load_env", [] | ["-f", _]) => self.load_env(),
            ("set", [assignment, ..]) => self.assign(assignment),
            // `set` is optional.
            _ => self.assign(command),
        }
    }

    /// Moves the innermost `if` on to its next branch, which runs if its condition holds and no earlier branch ran.
    fn enter_next_branch(&mut self, condition_holds: bool) {
        if let Some(block) = self.conditions.last_mut() {
            block.is_active = condition_holds && !block.branch_taken;
            block.branch_taken |= condition_holds;
        }
    }

    /// Sets the variables in `grubenv`, which has one `name=value` per line.
    fn load_env(&mut self) {
        for line in self.grubenv.lines() {
            if let Some((name, value)) = line.split_once('=')
                && !ONE_BOOT_VARIABLES.contains(&name)
            {
                self.variables.insert(name.to_owned(), value.to_owned());
            }
        }
    }

    /// Sets a variable if `word` has the form `name=value`.
    fn assign(&mut self, word: &str) {
        if let Some((name, value)) = word.split_once('=') {
            self.variables.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Evaluates the condition of an `if`. Any command other than a test, such as `loadfont`, counts as failed.
    fn evaluate(&self, condition: &[&str]) -> bool {
        let (["[", operands @ .., "]"] | ["test", operands @ ..]) = condition else { return false };
        let negations = operands.iter().take_while(|word| **word == "!").count();
        let holds = match &operands[negations..] {
            // The only file that is known to exist is grubenv.
            ["-s" | "-f" | "-e", file] => file.ends_with("/grubenv") && !self.grubenv.is_empty(),
            ["-z", word] => word.is_empty(),
            ["-n", word] | [word] => !word.is_empty(),
            [left, "=" | "==", right] => left == right,
            [left, "!=", right] => left != right,
            _ => false,
        };
        if negations.is_multiple_of(2) { holds } else { !holds }
    }

    /// Reads the words of the next command, with variables expanded. Returns `None` at the end of the script.
    ///
    /// A command ends at a newline or `;`, or after `{`. A `}` is a command of its own.
    fn next_command(&mut self) -> Option<Vec<String>> {
        let mut words = Vec::new();
        loop {
            self.rest = self.rest.trim_start_matches([' ', '\t', '\r']);
            let Some(next) = self.rest.chars().next() else {
                return if words.is_empty() { None } else { Some(words) };
            };

            if next == '#' {
                // Skip the comment, but leave its newline to end the command.
                let line_end = self.rest.find('\n').unwrap_or(self.rest.len());
                self.rest = &self.rest[line_end..];
            } else if next == ';' || next.is_whitespace() {
                // GRUB knows no whitespace but the above and the newline. However, `next_word` stops at any Unicode
                // whitespace without consuming it, so this must consume it, or the loop would never advance.
                self.rest = &self.rest[next.len_utf8()..];
                if !words.is_empty() {
                    return Some(words);
                }
            } else if next == '}' && !words.is_empty() {
                return Some(words);
            } else {
                words.extend(self.next_word());
                if matches!(next, '{' | '}') {
                    return Some(words);
                }
            }
        }
    }

    /// Reads one word, with the quoting rules of a shell. As in a shell, an unquoted word that expands to nothing is
    /// dropped, and gives `None`.
    fn next_word(&mut self) -> Option<String> {
        let mut word = String::new();
        let mut open_quote: Option<char> = None;
        let mut was_quoted = false;

        while let Some(next) = self.rest.chars().next() {
            if open_quote.is_none() && (next.is_whitespace() || next == ';') {
                break;
            }
            self.rest = &self.rest[next.len_utf8()..];
            match (next, open_quote) {
                ('\'' | '"', None) => {
                    open_quote = Some(next);
                    was_quoted = true;
                }
                (_, Some(quote)) if next == quote => open_quote = None,
                // Within single quotes, `$` and `\` are ordinary characters.
                ('$', None | Some('"')) => word += &self.expand_variable(),
                ('\\', None | Some('"')) => {
                    let mut chars = self.rest.chars();
                    word.extend(chars.next());
                    self.rest = chars.as_str();
                }
                _ => word.push(next),
            }
        }
        if word.is_empty() && !was_quoted { None } else { Some(word) }
    }

    /// Reads the `name` or `{name}` after a `$`, and returns the variable's value.
    fn expand_variable(&mut self) -> String {
        let (name, rest) = if let Some(rest) = self.rest.strip_prefix('{') {
            rest.split_once('}').unwrap_or((rest, ""))
        } else {
            let name_end = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            self.rest.split_at(name_end.unwrap_or(self.rest.len()))
        };
        self.rest = rest;

        // GRUB predefines `feature_*` variables as "y", and generated scripts test them before they use `--id`.
        let value = if name.starts_with("feature_") {
            "y"
        } else {
            self.variables.get(name).map_or("", String::as_str)
        };
        self.expanded_bytes += value.len();
        if self.expanded_bytes > EXPANDED_BYTES_MAX { String::new() } else { value.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What GRUB boots with this configuration, as "kernel, initrd, arguments".
    fn booted(config: &str, saved: &str) -> String {
        let menu = GrubMenu::parse(config, saved);
        let entry = menu.default_entry().cloned().unwrap_or_default();
        format!("{}, {}, {}", entry.kernel, entry.initrd.unwrap_or_default(), entry.args.join(" "))
    }

    /// The menu of Debian's `update-grub`, with the given beginning.
    fn debian(begin: &str) -> String {
        format!(
            r#"# DO NOT EDIT
if [ -s $prefix/grubenv ]; then
  set have_grubenv=true
  load_env
fi
{begin}
if [ x"${{feature_menuentry_id}}" = xy ]; then
  menuentry_id_option="--id"
else
  menuentry_id_option=""
fi
export menuentry_id_option
function savedefault {{
  if [ -z "${{boot_once}}" ]; then
    saved_entry="${{chosen}}"
  fi
}}
if loadfont unicode ; then
  set default=9
fi
menuentry 'Debian GNU/Linux' --class debian $menuentry_id_option 'gnulinux-simple-1' {{
	load_video
	if [ x$grub_platform = xxen ]; then insmod xzio; insmod lzopio; fi
	echo	'Loading Linux 6.1.0-9 ...'
	linux	/boot/vmlinuz-6.1.0-9 root=UUID=1 ro  console=ttyS0 quiet
	initrd	/boot/early /boot/initrd.img-6.1.0-9
}}
submenu 'Advanced options' $menuentry_id_option 'gnulinux-advanced-1' {{
	menuentry 'with Linux 6.1.0-9' $menuentry_id_option 'gnulinux-6.1.0-9-1' {{
		linux	/boot/vmlinuz-6.1.0-9 root=UUID=1 ro
	}}
	menuentry 'with Linux 6.1.0-7' $menuentry_id_option 'gnulinux-6.1.0-7-1' {{
		linux	/boot/vmlinuz-6.1.0-7 root=UUID=1 ro a="b c"
		initrd	/boot/initrd.img-6.1.0-7
	}}
}}
"#
        )
    }

    const OLD: &str = "/boot/vmlinuz-6.1.0-7, /boot/initrd.img-6.1.0-7, root=UUID=1 ro a=b c";
    const NEW: &str =
        "/boot/vmlinuz-6.1.0-9, /boot/initrd.img-6.1.0-9, root=UUID=1 ro console=ttyS0 quiet";

    #[test]
    fn the_default_is_found_by_number_title_id_and_path() {
        let one_boot = r#"if [ "${next_entry}" ] ; then
   set default="${next_entry}"
else
   set default="0"
fi"#;
        for (begin, expected) in [
            ("", NEW),
            (one_boot, NEW),
            (r#"set default="1>1""#, OLD),
            ("default='Advanced options>with Linux 6.1.0-7'", OLD),
            (r#"set default="gnulinux-advanced-1>gnulinux-6.1.0-7-1""#, OLD),
            (r#"set default="1>gone""#, "/boot/vmlinuz-6.1.0-9, , root=UUID=1 ro"),
            (r#"set default="gone""#, NEW),
            (r#"set default="${saved_entry}""#, OLD),
            (
                r#"if [ -z "$saved_entry" ]; then set default=1; elif [ a != a ]; then set default=1; else set default=0; fi"#,
                NEW,
            ),
        ] {
            let saved = "# GRUB Environment Block\nsaved_entry=1>1\nnext_entry=1>1\n######";
            assert_eq!(booted(&debian(begin), saved), expected, "{begin}");
        }
        assert_eq!(booted(&debian(r#"set default="${saved_entry}""#), ""), NEW);
    }

    #[test]
    fn without_a_default_the_first_entry_is_taken() {
        let menu = "set default=\"${saved_entry}\"\nmenuentry 'a' --id a {\nlinux /a\n}\nmenuentry 'b' {\nlinux /b\n}\n";
        assert_eq!(booted(menu, ""), "/a, , ");
    }

    #[test]
    fn entries_on_one_line_and_in_submenus_are_read() {
        let pinned = include_str!("testdata/pinned.cfg");
        assert!(booted(pinned, "").starts_with("/boot/vmlinuz-6.1.0-50-cloud-amd64, "));
        let config = include_str!("testdata/saved.cfg");
        let saved = include_str!("testdata/grubenv");
        assert_eq!(booted(config, saved), "/vmlinuz-1, /initrd-1, root=LABEL=cloudimg-rootfs ro");
        assert!(booted(config, "").starts_with("/vmlinuz-2, "));
    }

    #[test]
    fn a_long_chain_of_keywords_does_not_overflow_the_stack() {
        let menu = "menuentry a {\nlinux /a\n}\nmenuentry b {\nlinux /b\n}\n";
        let thens = "then ".repeat(200_000);
        assert_eq!(booted(&format!("if [ x ]; {thens} default=1; fi\n{menu}"), ""), "/b, , ");
        let nots = "! ".repeat(400_001);
        assert_eq!(
            booted(&format!("if [ {nots} -z x ]; then default=1; fi\n{menu}"), ""),
            "/b, , "
        );
    }

    #[test]
    fn hostile_scripts_end_within_a_bound() {
        let doubled = "a=xxxxxxxxxxxxxxxx\n".to_owned() + &"a=$a$a\n".repeat(60);
        let nested = "submenu x {\n".repeat(50_000);
        let begun = std::time::Instant::now();
        for script in [
            doubled + "linux $a",
            nested,
            "if [ ".repeat(9999),
            "\"${".to_owned(),
            "é\\é".to_owned(),
        ] {
            assert_eq!(booted(&script, ""), ", , ");
        }
        assert!(begun.elapsed() < std::time::Duration::from_secs(20), "{:?}", begun.elapsed());
    }
}
