//! Lists of email addresses, parsed as Go's `net/mail` does: RFC 5322 with comments, groups and
//! empty items.

use std::net::IpAddr;

/// An email address with its display name. No part contains an ASCII control character other than a
/// tab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmailAddress {
    /// The display name that accompanies the email address; empty if there is none.
    pub name: String,
    /// The local part of the email address (before the `@`), quoted where SMTP requires it.
    pub local: String,
    /// The domain of the email address (after the `@`).
    pub domain: String,
}

type ParseResult<T> = Result<T, &'static str>;

/// Parses a list of email addresses. Unlike Go, it allows line breaks around the list, which YAML
/// blocks and templates leave behind.
pub fn parse_email_address_list(text: &str) -> ParseResult<Vec<EmailAddress>> {
    let mut parser = Parser(text.trim_ascii());
    let mut list = Vec::new();
    parser.skip_chars(&[' ', '\t', ',']);
    loop {
        parser.parse_address(true, &mut list)?;
        parser.skip_comments()?;
        if !parser.0.is_empty() && !parser.consume_char(',') {
            return Err("expected comma");
        }
        parser.skip_chars(&[' ', '\t', ',']);
        if parser.0.is_empty() {
            return Ok(list);
        }
    }
}

const SPACE: &[char] = &[' ', '\t'];

fn is_visible_ascii_or_non_ascii(c: char) -> bool {
    c.is_ascii_graphic() || !c.is_ascii()
}

fn is_rfc5322_atom_char(c: char) -> bool {
    is_visible_ascii_or_non_ascii(c) && !"()<>[]:;@\\,\"".contains(c)
}

/// Returns whether `c` may appear unquoted in a display name. Older versions of Go accept brackets
/// there.
fn is_display_name_char(c: char) -> bool {
    is_rfc5322_atom_char(c) || matches!(c, '[' | ']')
}

fn is_rfc5322_dot_atom(text: &str) -> bool {
    text.split('.')
        .all(|part| !part.is_empty() && part.chars().all(is_rfc5322_atom_char))
}

/// A parser of email address lists. It holds the input that is not yet parsed.
#[derive(Clone, Copy)]
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn skip_chars(&mut self, chars: &[char]) {
        self.0 = self.0.trim_start_matches(chars);
    }

    fn consume_char(&mut self, c: char) -> bool {
        self.0.strip_prefix(c).map(|rest| self.0 = rest).is_some()
    }

    fn next_char(&mut self) -> Option<char> {
        self.0.chars().next().filter(|c| self.consume_char(*c))
    }

    /// Parses one address, or a group of addresses, into `list`.
    fn parse_address(
        &mut self,
        may_be_group: bool,
        list: &mut Vec<EmailAddress>,
    ) -> ParseResult<()> {
        self.skip_chars(SPACE);
        if self.0.is_empty() {
            return Err("no address");
        }

        let mut lookahead = *self;
        if let Ok(address) = lookahead.parse_addr_spec() {
            *self = lookahead;
            self.skip_chars(SPACE);
            let name = if self.consume_char('(') {
                self.parse_comment()?
            } else {
                String::new()
            };
            list.push(EmailAddress { name, ..address });
            return Ok(());
        }

        let name = if self.0.starts_with('<') {
            String::new()
        } else {
            self.parse_phrase()?
        };
        if may_be_group && self.consume_char(':') {
            return self.parse_email_address_group(list);
        }
        if !self.consume_char('<') {
            return Err("missing '@' or angle-addr");
        }
        list.push(EmailAddress {
            name,
            ..self.parse_addr_spec()?
        });
        if self.consume_char('>') {
            Ok(())
        } else {
            Err("unclosed angle-addr")
        }
    }

    fn parse_email_address_group(&mut self, list: &mut Vec<EmailAddress>) -> ParseResult<()> {
        self.skip_chars(SPACE);
        if self.consume_char(';') {
            return Ok(());
        }
        loop {
            self.parse_address(false, list)?;
            self.skip_comments()?;
            match self.next_char() {
                Some(';') => return Ok(()),
                Some(',') => {}
                _ => return Err("expected comma"),
            }
        }
    }

    fn parse_addr_spec(&mut self) -> ParseResult<EmailAddress> {
        self.skip_chars(SPACE);
        let local = match self
            .0
            .starts_with('"')
            .then(|| self.parse_quoted_string())
            .transpose()?
        {
            None => self.parse_dot_atom()?.to_owned(),
            Some(text) if text.is_empty() => return Err("empty quoted string in addr-spec"),
            Some(text) if is_rfc5322_dot_atom(&text) => text,
            Some(text) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        };

        if !self.consume_char('@') {
            return Err("missing @ in addr-spec");
        }
        self.skip_chars(SPACE);
        let domain = if self.consume_char('[') {
            let (literal, rest) = self.0.split_once(']').ok_or("unclosed domain-literal")?;
            literal
                .parse::<IpAddr>()
                .map_err(|_| "invalid IP address in domain-literal")?;
            self.0 = rest;
            format!("[{literal}]")
        } else {
            self.parse_dot_atom()?.to_owned()
        };

        Ok(EmailAddress {
            name: String::new(),
            local,
            domain,
        })
    }

    /// Parses a display name: words up to the first character that cannot be part of one.
    fn parse_phrase(&mut self) -> ParseResult<String> {
        let mut words = Vec::new();
        loop {
            words.push(match self.0.chars().next() {
                Some('"') => self.parse_quoted_string()?,
                Some(c) if is_display_name_char(c) => {
                    self.take_while(is_display_name_char).to_owned()
                }
                _ if words.is_empty() => return Err("missing word in phrase"),
                _ => return Ok(words.join(" ")),
            });
            self.skip_comments()?;
        }
    }

    fn take_while(&mut self, predicate: fn(char) -> bool) -> &'a str {
        let (atom, rest) = self
            .0
            .split_at(self.0.find(|c| !predicate(c)).unwrap_or(self.0.len()));
        self.0 = rest;
        atom
    }

    fn parse_dot_atom(&mut self) -> ParseResult<&'a str> {
        Some(self.take_while(is_rfc5322_atom_char))
            .filter(|atom| is_rfc5322_dot_atom(atom))
            .ok_or("invalid string")
    }

    fn parse_quoted_string(&mut self) -> ParseResult<String> {
        self.consume_char('"');
        let mut text = String::new();
        loop {
            let c = match self.next_char() {
                Some('"') => return Ok(text),
                Some('\\') => self.next_char(),
                other => other,
            };
            match c.ok_or("unclosed quoted-string")? {
                c if is_visible_ascii_or_non_ascii(c) || SPACE.contains(&c) => text.push(c),
                _ => return Err("bad character in quoted-string"),
            }
        }
    }

    /// Parses the words of a parenthesized comment in an email address, whose opening parenthesis
    /// has been consumed.
    fn parse_comment(&mut self) -> ParseResult<String> {
        let mut text = String::new();
        let mut depth = 1usize;
        loop {
            let mut c = self
                .next_char()
                .ok_or("misformatted parenthetical comment")?;
            match c {
                '\\' => c = self.next_char().unwrap_or(c),
                '(' => depth += 1,
                ')' if depth == 1 => {
                    return Ok(text.split_ascii_whitespace().collect::<Vec<_>>().join(" "));
                }
                ')' => depth -= 1,
                _ => {}
            }
            text.push(if is_visible_ascii_or_non_ascii(c) {
                c
            } else {
                ' '
            });
        }
    }

    fn skip_comments(&mut self) -> ParseResult<()> {
        self.skip_chars(SPACE);
        while self.consume_char('(') {
            self.parse_comment()?;
            self.skip_chars(SPACE);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_lists_are_parsed_as_in_go() {
        for (text, expected) in [
            ("a@x,b@x,", "|a@x |b@x"),
            (" , ,a@x, , b@x \n", "|a@x |b@x"),
            ("a@x (On (night) call) (more)", "On (night) call|a@x"),
            ("Monitoring (prod) <a@x> (more)", "Monitoring|a@x"),
            (
                "\"Doe, \\\"J\\\"\" Jr. <j.d+1@x.org>, <root@localhost>",
                "Doe, \"J\" Jr.|j.d+1@x.org |root@localhost",
            ),
            ("Jörg <jörg@bücher.example>", "Jörg|jörg@bücher.example"),
            ("ops: a@x, B <b@x>; (team), c@x", "|a@x B|b@x |c@x"),
            ("[prod] Alerts <a@x>", "[prod] Alerts|a@x"),
            ("undisclosed-recipients:;", ""),
            (
                "\"a b\"@x, \"c\"@ x, d@[127.0.0.1]",
                "|\"a b\"@x |c@x |d@[127.0.0.1]",
            ),
        ] {
            let list =
                parse_email_address_list(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            let rendered: Vec<_> = list
                .iter()
                .map(|a| format!("{}|{}@{}", a.name, a.local, a.domain))
                .collect();
            assert_eq!(rendered.join(" "), expected);
        }

        for text in [
            "",
            " , ",
            "nobody",
            "a@",
            "a@x b@x",
            "a@x; b@x",
            "a..b@x",
            "a@x.",
            "A <a@x",
            "a@x (open",
            "g: a@x",
            "g: h: a@x;;",
            "\"\"@x",
            "a@[x]",
            "a@x\r\nBcc: b@x",
            "\"a\r\n\"@x",
        ] {
            assert!(parse_email_address_list(text).is_err(), "{text:?}");
        }
    }
}
