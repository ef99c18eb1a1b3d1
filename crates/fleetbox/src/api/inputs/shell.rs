//! Splits shell text into simple commands, and notes whether it has understood all of the syntax.
//!
//! The structure is dropped: the commands of lists, pipelines, loops and substitutions all end up in one list.

/// How deeply subshells and substitutions may be nested.
const NESTING_MAX: usize = 32;
const KEYWORDS: [&str; 11] =
    ["!", "{", "}", "if", "then", "elif", "else", "fi", "do", "done", "exec"];
const LOOPS: [&str; 3] = ["for", "while", "until"];

/// A program, an argument or the target of a redirection.
#[derive(Debug, Default)]
pub struct ShellWord {
    /// Without its quotes. Variables stay as they were written, and a command substitution becomes `$()`.
    pub text: String,
    /// The shell may turn it into another text.
    pub is_computed: bool,
    is_quoted: bool,
}

/// One program with its arguments and redirections.
#[derive(Debug, Default)]
pub struct SimpleCommand {
    /// Without the keywords before it, except for `for`.
    pub words: Vec<ShellWord>,
    /// The words after `<`.
    pub inputs: Vec<ShellWord>,
    /// The words after `>` and `>>`.
    pub outputs: Vec<ShellWord>,
}

/// The result of [`parse_shell`].
#[derive(Debug, Default)]
pub struct ShellScript {
    /// A substitution comes before the command that contains it.
    pub commands: Vec<SimpleCommand>,
    /// Their texts, without the closing lines.
    pub here_documents: Vec<String>,
    /// Whether a command may run more than once.
    pub has_loop: bool,
    /// The first construct that makes the shell do something that `commands` does not show.
    pub unknown_syntax: Option<&'static str>,
}

/// Accepts any text. What it cannot follow sets [`ShellScript::unknown_syntax`].
#[must_use]
pub fn parse_shell(text: &str) -> ShellScript {
    let mut parser =
        ShellParser { rest: text, script: ShellScript::default(), nesting: 0, pending: Vec::new() };
    parser.parse_commands(None);
    parser.script
}

/// A here-document whose text begins on the next line.
struct PendingDocument {
    end: ShellWord,
    strips_tabs: bool,
}

struct ShellParser<'a> {
    rest: &'a str,
    script: ShellScript,
    nesting: usize,
    pending: Vec<PendingDocument>,
}

impl<'a> ShellParser<'a> {
    fn mark_unknown(&mut self, what: &'static str) {
        self.script.unknown_syntax.get_or_insert(what);
    }

    fn consume(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Takes the text before `end`, or all of it.
    fn take_until(&mut self, end: char) -> &'a str {
        let (taken, rest) = self.rest.split_at(self.rest.find(end).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }

    fn skip_blanks(&mut self) {
        while self.consume(" ") || self.consume("\t") || self.consume("\\\n") {}
    }

    /// Reads up to and including `closing`, or to the end.
    fn parse_commands(&mut self, closing: Option<char>) {
        if self.nesting == NESTING_MAX {
            return self.mark_unknown("deep nesting");
        }
        self.nesting += 1;
        loop {
            let command = self.parse_command();
            let has_words = !command.words.is_empty();
            self.script.commands.push(command);
            match self.next_char() {
                end if end == closing => break,
                None => break self.mark_unknown("an unclosed parenthesis"),
                Some('(') if has_words => self.mark_unknown("a function or an array"),
                Some('(') if self.rest.starts_with('(') => self.mark_unknown("arithmetic"),
                Some('(') => self.parse_commands(Some(')')),
                Some(')') => self.mark_unknown("a case statement"),
                Some('\n') => self.parse_here_documents(),
                Some(_) => {}
            }
        }
        self.nesting -= 1;
    }

    /// Stops before the operator that ends the command.
    fn parse_command(&mut self) -> SimpleCommand {
        let mut command = SimpleCommand::default();
        loop {
            self.skip_blanks();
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
                let is_among =
                    |list: &[&str]| command.words.is_empty() && list.contains(&word.text.as_str());
                self.script.has_loop |= is_among(&LOOPS);
                if word.text == "for" || !is_among(&KEYWORDS) && !is_among(&LOOPS) {
                    command.words.push(word);
                }
            }
        }
    }

    fn parse_redirection(&mut self, command: &mut SimpleCommand) {
        let operators = ["<<<", "<<-", "<<", "<&", "<>", "<", ">>", ">&", ">|", ">"];
        let operator = operators.into_iter().find(|it| self.consume(it)).unwrap_or_default();
        self.skip_blanks();
        if self.is_at_end_of_word() {
            return self.mark_unknown("a process substitution");
        }
        let word = self.parse_word();
        match operator {
            "<<" | "<<-" => {
                self.pending.push(PendingDocument { end: word, strips_tabs: operator == "<<-" });
            }
            "<" | "<>" => command.inputs.push(word),
            ">" | ">>" | ">|" => command.outputs.push(word),
            "<&" => self.mark_unknown("a file descriptor"),
            _ => {}
        }
    }

    fn parse_here_documents(&mut self) {
        for PendingDocument { end, strips_tabs } in std::mem::take(&mut self.pending) {
            let mut text = String::new();
            while !self.rest.is_empty() {
                let line = self.take_until('\n');
                self.next_char();
                if line.trim_start_matches(|c| strips_tabs && c == '\t') == end.text {
                    break;
                }
                text.extend([line, "\n"]);
            }
            if !end.is_quoted
                && ["$(", "$[", "${#", "${!", "`", "\\\n"].iter().any(|it| text.contains(it))
            {
                self.mark_unknown("a substitution in a here-document");
            }
            self.script.here_documents.push(text);
        }
    }

    fn is_at_end_of_word(&self) -> bool {
        self.rest.chars().next().is_none_or(|c| " \t\n;|&()<>".contains(c))
    }

    fn parse_word(&mut self) -> ShellWord {
        let mut word = ShellWord::default();
        while !self.is_at_end_of_word()
            && let Some(next) = self.next_char()
        {
            word.is_quoted |= "\\'\"".contains(next);
            word.is_computed |= "*?~{".contains(next);
            match next {
                '\\' => word.text.extend(self.next_char().filter(|c| *c != '\n')),
                '\'' => {
                    word.text.push_str(self.take_until('\''));
                    if self.next_char().is_none() {
                        self.mark_unknown("an unclosed quote");
                    }
                }
                '"' => self.parse_double_quoted(&mut word),
                '$' if self.rest.starts_with('\'') => self.mark_unknown("$'…'"),
                '$' => self.parse_dollar(&mut word),
                '`' => self.parse_backquoted(&mut word),
                other => {
                    // A bracket by itself is the command `test`.
                    if "*?".contains(other) || other == '[' && !self.is_at_end_of_word() {
                        self.mark_unknown("a wildcard");
                    }
                    word.text.push(other);
                }
            }
        }
        word
    }

    fn parse_double_quoted(&mut self, word: &mut ShellWord) {
        loop {
            match self.next_char() {
                None => return self.mark_unknown("an unclosed quote"),
                Some('"') => return,
                Some('\\') if self.rest.starts_with(['"', '$', '`', '\\', '\n']) => {
                    word.text.extend(self.next_char().filter(|c| *c != '\n'));
                }
                Some('$') => self.parse_dollar(word),
                Some('`') => self.parse_backquoted(word),
                Some(other) => word.text.push(other),
            }
        }
    }

    fn parse_dollar(&mut self, word: &mut ShellWord) {
        word.is_computed = true;
        word.text.push('$');
        // Arithmetic reads variables without a dollar sign.
        if self.rest.starts_with("((") || self.rest.starts_with('[') {
            self.mark_unknown("arithmetic");
        }
        if self.consume("(") {
            word.text.push_str("()");
            self.parse_commands(Some(')'));
        } else if self.rest.starts_with(['?', '*', '$']) {
            word.text.extend(self.next_char());
        } else if let Some(inner) = self.rest.strip_prefix('{') {
            let after =
                inner.trim_start_matches(|c: char| c.is_alphanumeric() || "_:-./".contains(c));
            if !after.starts_with('}') {
                self.mark_unknown("a complex `${…}`");
            }
        }
    }

    /// Shells disagree about the quotes in here, so the words are only a guess.
    fn parse_backquoted(&mut self, word: &mut ShellWord) {
        self.mark_unknown("backquotes");
        word.is_computed = true;
        word.text.push_str("$()");
        let inner = parse_shell(self.take_until('`'));
        self.next_char();
        self.script.commands.extend(inner.commands);
    }
}

/// Fuzzes the parser. A command that it misses without a doubt could leave a setup's snapshot stale.
#[cfg(feature = "unstable-fuzz")]
pub(crate) fn fuzz(data: &[u8]) {
    const LAST: &str = "last-command";
    let text = String::from_utf8_lossy(data);
    // The empty line ends a continued one.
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
