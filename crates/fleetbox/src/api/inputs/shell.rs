//! Splits shell code into simple commands, so that the CLI can work out which files a setup's command reads.
//!
//! The parser drops the structure: the commands of lists, pipelines, loops and substitutions all end up in one flat
//! list. It understands only a subset of the shell's syntax. It never fails, but sets [`ShellScript::unknown_syntax`]
//! for anything else, and the caller then assumes that the code may read any file. A command that was missed without
//! that flag could leave a stale snapshot in the setup cache, so the parser sets the flag whenever it is unsure.
//!
//! The code is analyzed instead of traced while it runs, because ptrace and seccomp would disable `sudo` in a setup,
//! and macOS has neither in that form.
//!
//! A *setup* prepares the VMs of a test. Its result is cached as a snapshot, and reused while its *inputs*, the host
//! files and variables that it depends on, are unchanged.

/// How deeply subshells and substitutions may be nested.
const NESTING_MAX: usize = 32;
/// Words that can stand where a command begins, but do not name its program.
const KEYWORDS: [&str; 11] =
    ["!", "{", "}", "if", "then", "elif", "else", "fi", "do", "done", "exec"];
const LOOPS: [&str; 3] = ["for", "while", "until"];
/// An operator comes before any operator that is a prefix of it, so the first match is the longest.
const REDIRECTIONS: [&str; 10] = ["<<<", "<<-", "<<", "<&", "<>", "<", ">>", ">&", ">|", ">"];
/// What the parser does not follow in a here-document: command substitutions, arithmetic, expansions that do more than
/// insert a variable, and continued lines.
const HERE_DOCUMENT_UNKNOWNS: [&str; 6] = ["$(", "$[", "${#", "${!", "`", "\\\n"];

/// A program, an argument or the target of a redirection.
#[derive(Debug, Default)]
pub struct ShellWord {
    /// The word without its quotes. Variables stay as they were written, and a command substitution becomes `$()`.
    pub text: String,
    /// Whether the shell may expand the word to something other than `text`, as with a variable or a wildcard.
    pub is_computed: bool,
    /// Whether it contains a quote or a backslash.
    is_quoted: bool,
}

/// One program with its arguments and redirections.
#[derive(Debug, Default)]
pub struct SimpleCommand {
    /// The assignments, the program and its arguments. Leading keywords are dropped, except for `for`.
    pub words: Vec<ShellWord>,
    /// The words after `<`.
    pub inputs: Vec<ShellWord>,
    /// The words after `>` and `>>`.
    pub outputs: Vec<ShellWord>,
}

/// The result of [`parse_shell`].
#[derive(Debug, Default)]
pub struct ShellScript {
    /// All commands. Those in a `$(...)` come before the command that contains it.
    pub commands: Vec<SimpleCommand>,
    /// The text of each here-document, without its closing line.
    pub here_documents: Vec<String>,
    /// Whether a command may run more than once.
    pub has_loop: bool,
    /// The first construct that makes the shell do something that `commands` does not show.
    pub unknown_syntax: Option<&'static str>,
}

/// Parses any text. Syntax that the parser cannot follow sets [`ShellScript::unknown_syntax`].
#[must_use]
pub fn parse_shell(text: &str) -> ShellScript {
    let mut parser =
        ShellParser { rest: text, script: ShellScript::default(), nesting: 0, pending: Vec::new() };
    parser.parse_commands(None);
    parser.script
}

/// A here-document whose `<<` has been parsed. Its text begins on the next line.
struct PendingDocument {
    /// The word that closes the document.
    end: ShellWord,
    /// The operator was `<<-`, so the closing line may be indented with tabs.
    strips_tabs: bool,
}

/// A recursive descent parser, which adds to `script` as it consumes `rest`.
struct ShellParser<'a> {
    rest: &'a str,
    script: ShellScript,
    /// How many command lists are open.
    nesting: usize,
    pending: Vec<PendingDocument>,
}

impl<'a> ShellParser<'a> {
    /// Records that the list of commands may be incomplete. Parsing goes on, to find as many commands as possible.
    fn mark_unknown(&mut self, construct: &'static str) {
        self.script.unknown_syntax.get_or_insert(construct);
    }

    /// Skips `prefix` if it comes next, and returns whether it did.
    fn consume(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Takes the text before `end`, or all remaining text if there is no `end`.
    fn take_until(&mut self, end: char) -> &'a str {
        let length = self.rest.find(end).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        taken
    }

    /// Skips spaces, tabs and line continuations.
    fn skip_blanks(&mut self) {
        while self.consume(" ") || self.consume("\t") || self.consume("\\\n") {}
    }

    fn is_at_end_of_word(&self) -> bool {
        self.rest.chars().next().is_none_or(|c| " \t\n;|&()<>".contains(c))
    }

    /// Parses a list of commands up to and including `closing`. With `None`, parses to the end of the text.
    fn parse_commands(&mut self, closing: Option<char>) {
        if self.nesting == NESTING_MAX {
            self.mark_unknown("deep nesting");
            return;
        }

        self.nesting += 1;
        loop {
            let command = self.parse_command();
            let has_words = !command.words.is_empty();
            self.script.commands.push(command);

            let operator = self.next_char();
            if operator == closing {
                break;
            }
            match operator {
                None => {
                    self.mark_unknown("an unclosed parenthesis");
                    break;
                }
                // As in `name() { ... }` or `name=(a b)`.
                Some('(') if has_words => self.mark_unknown("a function or an array"),
                Some('(') if self.rest.starts_with('(') => self.mark_unknown("arithmetic"),
                // A subshell.
                Some('(') => self.parse_commands(Some(')')),
                // Only the patterns of `case` have a `)` without a `(`.
                Some(')') => self.mark_unknown("a case statement"),
                Some('\n') => self.parse_here_documents(),
                // `;`, `|` and `&` only separate commands. `&&` and `||` count as two, with an empty command between.
                Some(_) => {}
            }
        }
        self.nesting -= 1;
    }

    /// Parses one simple command, and stops before the operator that ends it.
    fn parse_command(&mut self) -> SimpleCommand {
        let mut command = SimpleCommand::default();
        loop {
            self.skip_blanks();
            // A redirection may begin with the number of a file descriptor, as in `2>log`.
            let after_descriptor = self.rest.trim_start_matches(|c: char| c.is_ascii_digit());
            if after_descriptor.starts_with(['<', '>']) {
                self.rest = after_descriptor;
                self.parse_redirection(&mut command);
            } else if self.rest.starts_with('#') {
                self.take_until('\n');
            } else if self.is_at_end_of_word() {
                return command;
            } else {
                let word = self.parse_word();
                self.add_word(&mut command, word);
            }
        }
    }

    /// Appends a word to the command, unless it is a leading keyword.
    fn add_word(&mut self, command: &mut SimpleCommand, word: ShellWord) {
        let is_first = command.words.is_empty();
        let begins_loop = is_first && LOOPS.contains(&word.text.as_str());
        let is_keyword = is_first && KEYWORDS.contains(&word.text.as_str());
        self.script.has_loop |= begins_loop;

        // The other keywords are followed by a command. `for` is followed by a variable and its values, which would
        // look like a program and its arguments if `for` were dropped.
        let is_dropped = (begins_loop || is_keyword) && word.text != "for";
        if !is_dropped {
            command.words.push(word);
        }
    }

    /// Parses a redirection operator and the word after it.
    fn parse_redirection(&mut self, command: &mut SimpleCommand) {
        let operator = REDIRECTIONS.into_iter().find(|operator| self.rest.starts_with(*operator));
        let operator = operator.unwrap_or_default();
        self.rest = &self.rest[operator.len()..];

        self.skip_blanks();
        if self.is_at_end_of_word() {
            // No word follows, as in `<(make)`.
            self.mark_unknown("a process substitution");
            return;
        }

        let word = self.parse_word();
        match operator {
            "<<" | "<<-" => {
                self.pending.push(PendingDocument { end: word, strips_tabs: operator == "<<-" });
            }
            "<" | "<>" => command.inputs.push(word),
            ">" | ">>" | ">|" => command.outputs.push(word),
            // The command reads from a descriptor, and the parser does not know which file is behind it.
            "<&" => self.mark_unknown("a file descriptor"),
            // `<<<` and `>&` read no file.
            _ => {}
        }
    }

    /// Parses the text of each here-document that the previous line has opened.
    fn parse_here_documents(&mut self) {
        for PendingDocument { end, strips_tabs } in std::mem::take(&mut self.pending) {
            let mut text = String::new();
            while !self.rest.is_empty() {
                let line = self.take_until('\n');
                self.next_char();
                let unindented = if strips_tabs { line.trim_start_matches('\t') } else { line };
                if unindented == end.text {
                    break;
                }
                text.extend([line, "\n"]);
            }

            // The shell expands the text unless the closing word is quoted, as in `<<'END'`.
            let is_expanded = !end.is_quoted;
            if is_expanded && HERE_DOCUMENT_UNKNOWNS.iter().any(|syntax| text.contains(syntax)) {
                self.mark_unknown("a substitution in a here-document");
            }
            self.script.here_documents.push(text);
        }
    }

    /// Parses one word and removes its quotes.
    fn parse_word(&mut self) -> ShellWord {
        let mut word = ShellWord::default();
        while !self.is_at_end_of_word()
            && let Some(next) = self.next_char()
        {
            word.is_quoted |= matches!(next, '\\' | '\'' | '"');
            // Wildcards, the home directory, and brace expansion.
            word.is_computed |= matches!(next, '*' | '?' | '~' | '{');
            match next {
                '\\' => self.parse_escaped(&mut word),
                '\'' => {
                    word.text.push_str(self.take_until('\''));
                    if self.next_char().is_none() {
                        self.mark_unknown("an unclosed quote");
                    }
                }
                '"' => self.parse_double_quoted(&mut word),
                // Bash decodes escapes in this form of quote, including `\'`, so the parser may not even find its end.
                '$' if self.rest.starts_with('\'') => self.mark_unknown("$'…'"),
                '$' => self.parse_dollar(&mut word),
                '`' => self.parse_backquoted(&mut word),
                other => {
                    // A `[` by itself is not a wildcard, but the command `test`.
                    let begins_class = other == '[' && !self.is_at_end_of_word();
                    // A wildcard selects files that the code does not name, so `is_computed` is not enough.
                    if begins_class || matches!(other, '*' | '?') {
                        self.mark_unknown("a wildcard");
                    }
                    word.text.push(other);
                }
            }
        }
        word
    }

    /// Parses the character after a backslash. An escaped newline only continues the line, and adds nothing.
    fn parse_escaped(&mut self, word: &mut ShellWord) {
        if let Some(escaped) = self.next_char()
            && escaped != '\n'
        {
            word.text.push(escaped);
        }
    }

    /// Parses what follows an opening double quote, up to and including the closing one.
    fn parse_double_quoted(&mut self, word: &mut ShellWord) {
        while let Some(next) = self.next_char() {
            match next {
                '"' => return,
                // Before any other character, a backslash is literal here.
                '\\' if self.rest.starts_with(['"', '$', '`', '\\', '\n']) => {
                    self.parse_escaped(word);
                }
                '$' => self.parse_dollar(word),
                '`' => self.parse_backquoted(word),
                other => word.text.push(other),
            }
        }
        self.mark_unknown("an unclosed quote");
    }

    /// Parses what follows a `$`. A variable's name is left to the caller, which copies it like any other text.
    fn parse_dollar(&mut self, word: &mut ShellWord) {
        word.is_computed = true;
        word.text.push('$');
        // Arithmetic can read variables without a dollar sign, so those reads would be missed.
        if self.rest.starts_with("((") || self.rest.starts_with('[') {
            self.mark_unknown("arithmetic");
        }

        if self.consume("(") {
            word.text.push_str("()");
            self.parse_commands(Some(')'));
        } else if self.rest.starts_with(['?', '*', '$']) {
            // The second character of `$?`, `$*` or `$$` must not be taken for a wildcard or for another expansion.
            word.text.extend(self.next_char());
        } else if let Some(braced) = self.rest.strip_prefix('{') {
            // Only plain forms such as `${NAME}` and `${NAME:-a/path}` are understood.
            let is_plain = |c: char| c.is_alphanumeric() || "_:-./".contains(c);
            if !braced.trim_start_matches(is_plain).starts_with('}') {
                self.mark_unknown("a complex `${…}`");
            }
        }
    }

    /// Parses a command substitution in backquotes. Shells disagree about quoting inside them, so the commands are only
    /// a guess, and the syntax counts as unknown.
    fn parse_backquoted(&mut self, word: &mut ShellWord) {
        self.mark_unknown("backquotes");
        word.is_computed = true;
        word.text.push_str("$()");
        let inner = parse_shell(self.take_until('`'));
        self.next_char();
        self.script.commands.extend(inner.commands);
    }
}

/// Checks that no text can hide a later command without setting `unknown_syntax`, and that any quoted text is parsed
/// as one literal word.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const LAST: &str = "last-command";
    let text = String::from_utf8_lossy(data);
    // The empty line is needed if the text ends with a backslash, which continues its last line.
    let script = parse_shell(&format!("{text}\n\n{LAST} "));
    let last_word = script.commands.last().and_then(|command| command.words.first());
    let is_command = last_word.is_some_and(|word| word.text == LAST);
    let is_document = script.here_documents.iter().any(|document| document.contains(LAST));
    assert!(is_command || is_document || script.unknown_syntax.is_some() || text.contains(LAST));

    let quoted = parse_shell(&format!("echo {}", crate::ssh::shell_word(&text)));
    let words = quoted.commands.iter().flat_map(|command| &command.words);
    assert!(words.map(|word| word.text.as_str()).eq(["echo", &text]));
    assert_eq!(quoted.unknown_syntax, None);
}
