//! Lists of email addresses, parsed as Go's `net/mail` does: RFC 5322 with comments, groups and empty items.

use std::net::IpAddr;

/// An address with its display name. No part contains an ASCII control character other than a tab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmailAddress {
    /// The display name, or empty.
    pub name: String,
    /// The part before the `@`, quoted where SMTP requires it.
    pub local: String,
    /// The part after the `@`.
    pub domain: String,
}

type Parsed<T> = Result<T, &'static str>;

/// The addresses of a list. Unlike Go, it allows line breaks around the list, which YAML blocks and templates leave.
pub fn parse_addresses(text: &str) -> Parsed<Vec<EmailAddress>> {
    let (mut parser, mut list) = (Parser(text.trim_ascii()), Vec::new());
    parser.skip(&[' ', '\t', ',']);
    loop {
        parser.address(true, &mut list)?;
        parser.skip_comments()?;
        if !parser.0.is_empty() && !parser.eat(',') {
            return Err("expected comma");
        }
        parser.skip(&[' ', '\t', ',']);
        if parser.0.is_empty() {
            return Ok(list);
        }
    }
}

const SPACE: &[char] = &[' ', '\t'];

fn is_visible(c: char) -> bool {
    c.is_ascii_graphic() || !c.is_ascii()
}

fn is_atom(c: char) -> bool {
    is_visible(c) && !"()<>[]:;@\\,\"".contains(c)
}

/// Older versions of Go accept brackets in a display name.
fn is_name(c: char) -> bool {
    is_atom(c) || matches!(c, '[' | ']')
}

fn is_dot_atom(text: &str) -> bool {
    text.split('.').all(|part| !part.is_empty() && part.chars().all(is_atom))
}

/// The text that is left.
#[derive(Clone, Copy)]
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn skip(&mut self, chars: &[char]) {
        self.0 = self.0.trim_start_matches(chars);
    }

    fn eat(&mut self, c: char) -> bool {
        self.0.strip_prefix(c).map(|rest| self.0 = rest).is_some()
    }

    fn next(&mut self) -> Option<char> {
        self.0.chars().next().filter(|c| self.eat(*c))
    }

    /// Adds one address to `list`, or those of a group.
    fn address(&mut self, may_be_group: bool, list: &mut Vec<EmailAddress>) -> Parsed<()> {
        self.skip(SPACE);
        if self.0.is_empty() {
            return Err("no address");
        }
        let mut bare = *self;
        if let Ok(address) = bare.addr_spec() {
            *self = bare;
            self.skip(SPACE);
            let name = if self.eat('(') { self.comment()? } else { String::new() };
            list.push(EmailAddress { name, ..address });
            return Ok(());
        }
        let name = if self.0.starts_with('<') { String::new() } else { self.phrase()? };
        if may_be_group && self.eat(':') {
            return self.group(list);
        }
        if !self.eat('<') {
            return Err("missing '@' or angle-addr");
        }
        list.push(EmailAddress { name, ..self.addr_spec()? });
        if self.eat('>') { Ok(()) } else { Err("unclosed angle-addr") }
    }

    fn group(&mut self, list: &mut Vec<EmailAddress>) -> Parsed<()> {
        self.skip(SPACE);
        if self.eat(';') {
            return Ok(());
        }
        loop {
            self.address(false, list)?;
            self.skip_comments()?;
            match self.next() {
                Some(';') => return Ok(()),
                Some(',') => {}
                _ => return Err("expected comma"),
            }
        }
    }

    fn addr_spec(&mut self) -> Parsed<EmailAddress> {
        self.skip(SPACE);
        let local = match self.0.starts_with('"').then(|| self.quoted()).transpose()? {
            None => self.dot_atom()?.to_owned(),
            Some(text) if text.is_empty() => return Err("empty quoted string in addr-spec"),
            Some(text) if is_dot_atom(&text) => text,
            Some(text) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        };
        if !self.eat('@') {
            return Err("missing @ in addr-spec");
        }
        self.skip(SPACE);
        let domain = if self.eat('[') {
            let (literal, rest) = self.0.split_once(']').ok_or("unclosed domain-literal")?;
            literal.parse::<IpAddr>().map_err(|_| "invalid IP address in domain-literal")?;
            self.0 = rest;
            format!("[{literal}]")
        } else {
            self.dot_atom()?.to_owned()
        };
        Ok(EmailAddress { name: String::new(), local, domain })
    }

    /// A display name: words up to the first character that cannot be part of one.
    fn phrase(&mut self) -> Parsed<String> {
        let mut words = Vec::new();
        loop {
            words.push(match self.0.chars().next() {
                Some('"') => self.quoted()?,
                Some(c) if is_name(c) => self.take(is_name).to_owned(),
                _ if words.is_empty() => return Err("missing word in phrase"),
                _ => return Ok(words.join(" ")),
            });
            self.skip_comments()?;
        }
    }

    fn take(&mut self, wanted: fn(char) -> bool) -> &'a str {
        let (atom, rest) = self.0.split_at(self.0.find(|c| !wanted(c)).unwrap_or(self.0.len()));
        self.0 = rest;
        atom
    }

    fn dot_atom(&mut self) -> Parsed<&'a str> {
        Some(self.take(is_atom)).filter(|atom| is_dot_atom(atom)).ok_or("invalid string")
    }

    fn quoted(&mut self) -> Parsed<String> {
        self.eat('"');
        let mut text = String::new();
        loop {
            let c = match self.next() {
                Some('"') => return Ok(text),
                Some('\\') => self.next(),
                other => other,
            };
            match c.ok_or("unclosed quoted-string")? {
                c if is_visible(c) || SPACE.contains(&c) => text.push(c),
                _ => return Err("bad character in quoted-string"),
            }
        }
    }

    /// The words of a comment whose opening parenthesis has been read.
    fn comment(&mut self) -> Parsed<String> {
        let (mut text, mut depth) = (String::new(), 1usize);
        loop {
            let mut c = self.next().ok_or("misformatted parenthetical comment")?;
            match c {
                '\\' => c = self.next().unwrap_or(c),
                '(' => depth += 1,
                ')' if depth == 1 => return Ok(text.split_ascii_whitespace().collect::<Vec<_>>().join(" ")),
                ')' => depth -= 1,
                _ => {}
            }
            text.push(if is_visible(c) { c } else { ' ' });
        }
    }

    fn skip_comments(&mut self) -> Parsed<()> {
        self.skip(SPACE);
        while self.eat('(') {
            self.comment()?;
            self.skip(SPACE);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed_as_by_go() {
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
            ("\"a b\"@x, \"c\"@ x, d@[127.0.0.1]", "|\"a b\"@x |c@x |d@[127.0.0.1]"),
        ] {
            let list = parse_addresses(text).unwrap_or_else(|error| panic!("{text}: {error}"));
            let shown: Vec<_> = list.iter().map(|a| format!("{}|{}@{}", a.name, a.local, a.domain)).collect();
            assert_eq!(shown.join(" "), expected);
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
            assert!(parse_addresses(text).is_err(), "{text:?}");
        }
    }
}
