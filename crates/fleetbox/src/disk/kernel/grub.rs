//! Owns GRUB's configuration (grub.cfg) and its saved variables (grubenv): which entry of its menu GRUB boots when nobody
//! chooses one. It must not touch a file system.
//!
//! The configuration is a script. Its variables, conditions and menus are followed as far as the default depends on
//! them. Within a menu entry the first kernel counts, whatever the conditions there are.

use std::collections::HashMap;

use super::entry::BootEntry;

/// The most bytes that all variables together add to a script. Otherwise a variable that contains itself twice, again
/// and again, would fill the memory.
const EXPANDED_BYTES_MAX: usize = 1 << 20;
/// How deep in submenus the default is looked for.
const SUBMENUS_MAX: usize = 8;
/// Saved variables that count for one boot only. GRUB removes them when it reads them, which is not possible here.
const ONE_BOOT_VARIABLES: [&str; 2] = ["next_entry", "prev_saved_entry"];

/// GRUB's menu, and the name, title, number or path of its default.
#[derive(Debug, Default)]
pub(super) struct GrubMenu {
    items: Vec<MenuItem>,
    pub default: String,
}

#[derive(Debug)]
struct MenuItem {
    /// The submenu that the item is in.
    parent: Option<usize>,
    title: String,
    id: String,
    /// `None` for a submenu, and for an entry that starts no Linux.
    boot_entry: Option<BootEntry>,
}

impl GrubMenu {
    pub(super) fn parse(config: &str, saved: &str) -> Self {
        let mut script = GrubScript { rest: config, saved, ..GrubScript::default() };
        let mut menu = Self::default();
        // The blocks around the command: an item of the menu, or `None` for a function and for what is skipped.
        let mut blocks: Vec<Option<usize>> = Vec::new();
        while let Some(command) = script.next_command() {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            match words.as_slice() {
                ["}"] => drop(blocks.pop()),
                ["menuentry" | "submenu", about @ .., "{"] if !script.is_skipping() => {
                    let parent = blocks.last().copied().flatten();
                    menu.items.push(MenuItem::new(parent, about));
                    blocks.push(Some(menu.items.len() - 1));
                }
                [.., "{"] => blocks.push(None),
                [command, arguments @ ..] => match blocks.last() {
                    None => script.run(command, arguments),
                    Some(Some(item)) => menu.items[*item].apply_command(command, arguments),
                    Some(None) => {}
                },
                [] => {}
            }
        }
        menu.default = script.variables.remove("default").unwrap_or_default();
        menu
    }

    /// The default, or the first entry with a kernel if the default starts no Linux.
    pub(super) fn default_entry(&self) -> Option<&BootEntry> {
        let (mut parent, mut path) = (None, self.default.as_str());
        for _ in 0..SUBMENUS_MAX {
            let (wanted, below) = path.split_once('>').unwrap_or((path, ""));
            let here = || self.items.iter().enumerate().filter(|(_, item)| item.parent == parent);
            let is_wanted = |item: &MenuItem| item.id == wanted || item.title == wanted;
            let named = here().find(|(_, item)| !wanted.is_empty() && is_wanted(item));
            let numbered = || here().nth(wanted.parse().ok()?);
            let Some((at, item)) = named.or_else(numbered).or_else(|| here().next()) else { break };
            if item.boot_entry.is_some() {
                return item.boot_entry.as_ref();
            }
            (parent, path) = (Some(at), below);
        }
        self.items.iter().find_map(|item| item.boot_entry.as_ref())
    }
}

impl MenuItem {
    fn new(parent: Option<usize>, about: &[&str]) -> Self {
        let id = about.iter().skip_while(|word| **word != "--id").nth(1);
        let [title, id] = [about.first(), id].map(|word| word.copied().unwrap_or_default().into());
        Self { parent, title, id, boot_entry: None }
    }

    /// Takes the kernel or the initrd from a command of the entry.
    fn apply_command(&mut self, command: &str, arguments: &[&str]) {
        match (command, &mut self.boot_entry) {
            ("linux" | "linuxefi" | "linux16", None) => {
                let mut words = arguments.iter().map(|word| (*word).to_owned());
                self.boot_entry = words.next().map(|kernel| BootEntry {
                    kernel,
                    initrd: None,
                    args: words.collect(),
                });
            }
            // If there are several files, the last one is the initrd, and the others are early microcode.
            ("initrd" | "initrdefi" | "initrd16", Some(entry)) if entry.initrd.is_none() => {
                entry.initrd = arguments.last().map(|word| (*word).to_owned());
            }
            _ => {}
        }
    }
}

/// A script that is run from front to back.
#[derive(Default)]
struct GrubScript<'a> {
    rest: &'a str,
    saved: &'a str,
    variables: HashMap<String, String>,
    expanded_bytes: usize,
    /// The conditions around the command.
    conditions: Vec<IfBlock>,
}

struct IfBlock {
    /// Whether the commands of this branch are run.
    is_active: bool,
    /// Whether this branch or one before it is run.
    branch_taken: bool,
}

impl GrubScript<'_> {
    fn is_skipping(&self) -> bool {
        self.conditions.iter().any(|condition| !condition.is_active)
    }

    fn run(&mut self, command: &str, arguments: &[&str]) {
        match (command, arguments) {
            ("then", [command, rest @ ..]) => self.run(command, rest),
            ("if", test) => {
                let is_active = self.evaluate(test);
                self.conditions.push(IfBlock { is_active, branch_taken: is_active });
            }
            ("elif" | "else", rest) => {
                let is_active = command == "else" || self.evaluate(rest);
                if let Some(condition) = self.conditions.last_mut() {
                    condition.is_active = is_active && !condition.branch_taken;
                    condition.branch_taken |= is_active;
                }
                if let ("else", [command, rest @ ..]) = (command, rest) {
                    self.run(command, rest);
                }
            }
            ("fi", _) => drop(self.conditions.pop()),
            _ if self.is_skipping() => {}
            ("load_env", [] | ["-f", _]) => {
                let saved = self.saved.lines().filter_map(|line| line.split_once('='));
                let lasting = saved.filter(|(name, _)| !ONE_BOOT_VARIABLES.contains(name));
                self.variables.extend(lasting.map(|(name, value)| (name.into(), value.into())));
            }
            _ => {
                let assignment = if command == "set" { arguments.first() } else { Some(&command) };
                if let Some((name, value)) = assignment.and_then(|word| word.split_once('=')) {
                    self.variables.insert(name.to_owned(), value.to_owned());
                }
            }
        }
    }

    /// Whether a condition holds. A command that only GRUB can run counts as failed.
    fn evaluate(&self, words: &[&str]) -> bool {
        match words {
            ["[", words @ .., "]"] | ["test", words @ ..] => match words {
                ["!", words @ ..] => !self.evaluate(&[&["test"], words].concat()),
                ["-s" | "-f" | "-e", file] => file.ends_with("/grubenv") && !self.saved.is_empty(),
                ["-z", word] => word.is_empty(),
                ["-n", word] | [word] => !word.is_empty(),
                [one, "=" | "==", other] => one == other,
                [one, "!=", other] => one != other,
                _ => false,
            },
            _ => false,
        }
    }

    /// The words of the next command, with variables replaced. An opening brace ends a command, and a closing brace is
    /// a command of its own.
    fn next_command(&mut self) -> Option<Vec<String>> {
        let mut words = Vec::new();
        loop {
            self.rest = self.rest.trim_start_matches([' ', '\t', '\r']);
            match self.rest.chars().next() {
                None => return (!words.is_empty()).then_some(words),
                Some('#') => self.rest = self.rest.find('\n').map_or("", |end| &self.rest[end..]),
                // GRUB knows no other white space. It ends a word here, too, so that the reader never stands still.
                Some(end) if end == ';' || end.is_whitespace() => {
                    self.rest = &self.rest[end.len_utf8()..];
                    if !words.is_empty() {
                        return Some(words);
                    }
                }
                Some('}') if !words.is_empty() => return Some(words),
                Some(first) => {
                    words.extend(self.next_word());
                    if matches!(first, '{' | '}') {
                        return Some(words);
                    }
                }
            }
        }
    }

    /// The next word. There is none if it consists of variables without a value.
    fn next_word(&mut self) -> Option<String> {
        let (mut word, mut quote, mut was_quoted) = (String::new(), None, false);
        let mut chars = self.rest.chars();
        while let Some(next) = chars.next() {
            if quote.is_none() && (next.is_whitespace() || next == ';') {
                break;
            }
            self.rest = chars.as_str();
            match (next, quote) {
                ('\'' | '"', None) => (quote, was_quoted) = (Some(next), true),
                (_, Some(open)) if next == open => quote = None,
                ('$', None | Some('"')) => word += &self.expand_variable(),
                ('\\', None | Some('"')) => {
                    word.extend(chars.next());
                    self.rest = chars.as_str();
                }
                _ => word.push(next),
            }
            chars = self.rest.chars();
        }
        (was_quoted || !word.is_empty()).then_some(word)
    }

    /// The value of the variable whose name comes next, perhaps in braces.
    fn expand_variable(&mut self) -> String {
        let (name, rest) = if let Some(rest) = self.rest.strip_prefix('{') {
            rest.split_once('}').unwrap_or((rest, ""))
        } else {
            let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
            self.rest.split_at(self.rest.find(|c| !is_name(c)).unwrap_or(self.rest.len()))
        };
        self.rest = rest;
        // GRUB has a variable with this value for each of its features.
        let value = if name.starts_with("feature_") { Some("y") } else { None };
        let value = value.or(self.variables.get(name).map(String::as_str)).unwrap_or_default();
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
        let (config, saved) =
            (include_str!("testdata/saved.cfg"), include_str!("testdata/grubenv"));
        assert_eq!(booted(config, saved), "/vmlinuz-1, /initrd-1, root=LABEL=cloudimg-rootfs ro");
        assert!(booted(config, "").starts_with("/vmlinuz-2, "));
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
