//! Seeded generators of templates over the test data. In the lists below, `¦` separates
//! alternatives.

use testkit::Random;

const STRINGS: &str = r#".Name¦$.Name¦$.Bad¦$.Labels.a¦$.Labels.none¦""¦"a b"¦"ß\t\u2028é"¦`x\y`¦"javascript:x"¦"http://h/a b?c=%2f&d#e"¦"a.png 2x, b:c"¦"1px"¦"\\3c a--b"¦"title"¦"onx"¦"\x00`${}=""#;
const NUMBERS: &str = "$.N¦$.F¦0¦1¦2¦-7¦255¦0x1F¦0b11¦017¦1_000¦'a'¦'\\n'¦'世'¦1.0¦-0.0¦2.5¦.125¦1e-7¦1e21¦99999.5¦0x1p-3¦1+2i¦$.For¦$.At.Unix¦$.At.Month";
const OTHERS: &str = r#"true¦false¦$.Any.none¦$.Any¦$.Any.k¦$.Labels¦$.Plain¦$.Items¦$.Items.Last¦(index $.Items 0)¦(index $.Name 0)¦(list 1 nil "a")¦(safe "<b title='>'>a&amp;</b><script>x</script>\"")¦(safeUrl "tel:a b,c?d")¦$.At.MarshalText"#;
const FUNCTIONS: &str = "and¦or¦not¦eq¦ne¦lt¦le¦gt¦ge¦len¦index¦slice¦print¦println¦html¦js¦urlquery¦call¦up¦fail¦list¦$.Labels.Without¦$.Labels.Size";
const SYNTAX: &str = "{{¦}}¦{{- ¦ -}}¦(¦)¦|¦ ¦\n¦$¦$x¦.¦,¦:=¦=¦\"¦'¦`¦/*¦*/¦-¦+¦1¦e¦i¦_¦nil¦else ¦end¦if ¦with ¦range ¦{{end}}¦{{else}}¦{{break}}¦{{/* c */}}¦18446744073709551615";
const ZONES: &str =
    "UTC¦Local¦Europe/Berlin¦America/St_Johns¦Asia/Kathmandu¦Australia/Lord_Howe¦Nowhere";
const LAYOUTS: &str = "2006¦06¦01¦1¦Jan¦January¦02¦2¦_2¦002¦__2¦Mon¦Monday¦15¦3¦03¦04¦4¦05¦5¦PM¦pm¦MST¦Z07:00¦-0700¦-07¦Z070000¦.000¦,999¦.999999999¦T¦x";
const DURATIONS: &str =
    "0¦1¦-1500¦999999999¦$.For¦3600000000000¦-86400000000000¦8726400000000000¦15552000000000000";
const TIME_METHODS: &str = "String¦GoString¦Year¦Month¦Day¦Weekday¦YearDay¦Hour¦Minute¦Second¦Nanosecond¦Unix¦UnixMilli¦UnixMicro¦UnixNano¦IsZero¦IsDST¦UTC¦Local¦Location¦Location.String¦Month.String¦MarshalText¦MarshalJSON¦MarshalBinary¦GobEncode¦Date¦Clock¦ISOWeek¦Zone¦ZoneBounds¦Compare $.At¦Before $.At¦After $.At¦Equal $.At¦Sub $.At¦AppendText nil¦AppendBinary nil¦AppendFormat $.At.MarshalText \"06\"";
const DURATION_METHODS: &str = "String¦Hours¦Minutes¦Seconds¦Milliseconds¦Microseconds¦Nanoseconds¦Abs¦Round $.For¦Truncate 7000000";
/// Well-formed HTML snippets, in which `@` is a placeholder for a template action.
const CONTEXTS: &str = r#"a < b @ <= <5¦<b>@</b>¦<title>a<b @</title>¦<textarea>@</textarea>¦<!-- @ -->¦<!DOCTYPE html>¦<p title="@" id='a@' lang=@>¦<p @="x" a@>¦<a href="@">¦<a href='/a/@?b=@#@'>¦<a href=@>¦<img srcset="@, b @" data-src="@">¦<svg xlink:href="@" xmlns:a="@">¦<meta content="@; URL = @;@">¦<p style="color: @; background: url(@) url('@') url(&quot;a?@&quot;)">¦<style>a { b: @; c: "@" '/@' '\3f @' /* @ */ } // @
</style>¦<p onclick="f(@, '@', &quot;@&quot;) /* @ */">¦<script>a = @ / 2; b = /@[/]/; return /x@/ // @
</script>¦<script>a = "@</script>" + '<!--@' + `@${ {a: @} }@` /*
@ */ <!-- @
</script>¦<script type="application/ld+json">{"a": @, "b": "@"}</script>¦<script type="text/template"><b>@</b></script>¦<script type=module>@</script>"#;
const MARKUP: &str = "<¦>¦</¦<a¦<b ¦</a>¦<a-b:c¦ href¦ title¦ style¦ onload¦ srcset¦ type¦ content¦=¦=\"¦='¦\"¦'¦`¦\">¦ ¦\n¦<script>¦<script¦</script>¦</SCRIPT ¦<style>¦</style>¦<title>¦</title>¦<meta¦<!--¦-->¦/¦//¦/*¦*/¦\\¦${¦{ ¦}¦[¦]¦url(¦url=¦)¦?¦#¦#!¦;¦x¦1.¦++¦-¦return¦&quot;¦&#39;¦&#x3f¦é";

pub(super) struct Generator(Random);

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self(Random::new(seed))
    }

    fn pick_alternative(&mut self, alternatives: &str) -> String {
        let choices: Vec<&str> = alternatives.split('¦').collect();
        choices[self.0.below(choices.len())].to_owned()
    }

    /// Calls the generator `part` a random number of times, from 1 to `max`, and concatenates the
    /// results.
    fn concat_random_snippets(&mut self, max: usize, part: impl Fn(&mut Self) -> String) -> String {
        (0..=self.0.below(max)).map(|_| part(self)).collect()
    }

    /// Replaces each `@` in `pattern` with text from the generator `part`.
    fn fill_placeholders(&mut self, pattern: &str, part: impl Fn(&mut Self) -> String) -> String {
        pattern
            .chars()
            .map(|c| if c == '@' { part(self) } else { c.to_string() })
            .collect()
    }

    fn random_template_operand(&mut self) -> String {
        let list = [STRINGS, NUMBERS, OTHERS][self.0.below(3)];
        self.pick_alternative(list)
    }

    fn random_template_pipeline(&mut self, depth: usize) -> String {
        let argument = |this: &mut Self| match this.0.below(5) {
            0 if depth > 0 => format!("({})", this.random_template_pipeline(depth - 1)),
            _ => this.random_template_operand(),
        };
        let pattern = self.pick_alternative(
            "@¦@¦@¦F @¦F @ @¦@ | F¦@ | F @¦and @ @ @¦print @ @¦slice $.Bad 1 4¦index $.Any \"k\" 1",
        );
        let pattern = pattern.replace('F', &self.pick_alternative(FUNCTIONS));
        self.fill_placeholders(&pattern, argument)
    }

    /// Generates random nested template blocks (`if`, `with`, `range`, `block`) around text from
    /// the generator `leaf`.
    fn random_control_structure(&mut self, depth: usize, leaf: fn(&mut Self) -> String) -> String {
        if depth == 0 || self.0.below(2) == 0 {
            return leaf(self);
        }

        let pattern = self.pick_alternative(
            "{{if C}}@{{end}}¦{{if C}}@{{else if $.N}}@{{else}}@{{end}}¦{{with $x := C}}@{{$x}}{{else with C}}@{{end}}¦\
             {{range $.Items}}@{{else}}@{{end}}¦{{range $i, $x := $.Labels}}{{$i}}@{{end}}¦@@¦\
             {{range $i := 3}}@{{if eq $i 1}}{{break}}{{end}}@{{end}}¦{{range 2}}@{{if .}}{{continue}}{{end}}@{{end}}¦\
             {{range 2}}{{range 0}}{{else}}{{break}}{{end}}@{{end}}¦{{$x := 0}}{{range $x = $.Any.k}}@{{end}}{{$x}}¦\
             {{block \"T\" $}}@{{end}}¦{{block \"T\" $}}@{{end}}@{{template \"T\" $}}¦ \n{{- 1 -}} @",
        );
        let pattern = pattern.replace('C', &self.pick_alternative("0¦1¦$.Name¦$.Any.none"));
        let pattern = pattern.replace('T', &format!("t{}", self.0.below(1 << 30)));
        self.fill_placeholders(&pattern, |this| {
            this.random_control_structure(depth - 1, leaf)
        })
    }

    pub(super) fn random_text_template(&mut self) -> String {
        self.random_control_structure(2, |this| match this.0.below(8) {
            0 => format!(
                "{{{{range {}}}}}{{{{.}}}}{{{{end}}}}",
                this.pick_alternative(OTHERS)
            ),
            _ => format!("{{{{{}}}}}", this.random_template_pipeline(1)),
        })
    }

    /// Generates a template with a few syntax tokens inserted or characters removed at random.
    pub(super) fn random_mutated_template(&mut self) -> String {
        let mut text = self.random_control_structure(1, |this| {
            this.pick_alternative("{{.Name}}¦{{$x := 1.5}}{{$x}}¦{{print 'a' `b` (len \"c\")}}¦x")
        });
        for _ in 0..=self.0.below(2) {
            let start = self.0.below(text.len() + 1);
            let end = (start + self.0.below(2)).min(text.len());
            text.replace_range(start..end, &self.pick_alternative(SYNTAX));
        }
        text
    }

    pub(super) fn random_printf(&mut self) -> String {
        let format = self.concat_random_snippets(2, |this| {
            let flags =
                this.concat_random_snippets(2, |this| this.pick_alternative("¦¦¦+¦-¦#¦ ¦0"));
            let size = this.pick_alternative("¦¦¦¦7¦12¦.0¦.2¦9.3¦.¦*¦.*¦[1]¦[2]¦[3]¦[1]4¦[x]");
            format!(
                "%{flags}{size}{}|",
                this.pick_alternative("v¦v¦s¦d¦f¦q¦x¦X¦b¦o¦O¦c¦U¦e¦E¦g¦G¦t¦T¦%¦z¦")
            )
        });
        // Replace large numbers among the `printf` operands with small ones: used as a `*` width, a
        // large number could pad the output beyond the template's output limit.
        let operands = self.concat_random_snippets(2, |this| {
            format!(
                " {}",
                this.random_template_operand()
                    .replace("$.F", "5")
                    .replace("$.At.Unix", "6")
            )
        });
        format!("{{{{printf {format:?}{operands}}}}}")
    }

    fn random_time_expression(&mut self, depth: usize) -> String {
        if depth == 0 {
            return format!("(tz {:?} $.At)", self.pick_alternative(ZONES));
        }
        let receiver = self.random_time_expression(depth - 1);
        match self.0.below(4) {
            0 => format!(
                "({receiver}.AddDate {} {} {})",
                self.0.below(9),
                self.0.below(40) as i64 - 20,
                self.0.below(200)
            ),
            1 => format!(
                "({receiver}.In {}.Location)",
                self.random_time_expression(0)
            ),
            _ => format!(
                "({receiver}.{} {})",
                self.pick_alternative("Add¦Round¦Truncate"),
                self.pick_alternative(DURATIONS)
            ),
        }
    }

    pub(super) fn random_time_action(&mut self) -> String {
        let depth = self.0.below(3);
        let time = self.random_time_expression(depth);
        let layout = self.concat_random_snippets(6, |this| {
            this.pick_alternative(LAYOUTS) + &this.pick_alternative(" ¦ ¦-¦:¦/")
        });
        match self.0.below(4) {
            0 => format!("{{{{{time}.Format {layout:?}}}}}"),
            1 => format!("{{{{toDate {layout:?} ({time}.Format {layout:?})}}}}"),
            2 => format!(
                "{{{{({time}.Sub $.At).{}}}}}",
                self.pick_alternative(DURATION_METHODS)
            ),
            _ => format!(
                "{{{{{time}}}}} {{{{{time}.{}}}}}",
                self.pick_alternative(TIME_METHODS)
            ),
        }
    }

    fn random_html_action(&mut self) -> String {
        let pattern = self.pick_alternative(
            "@¦@¦@¦@¦@¦@¦@¦@¦@¦@¦$.At¦@ | html¦@ | urlquery¦urlquery @ @¦html @¦@ | js¦$x := @",
        );
        format!(
            "{{{{{}}}}}",
            self.fill_placeholders(&pattern, Self::random_template_operand)
        )
    }

    pub(super) fn random_html_page(&mut self) -> String {
        self.random_control_structure(1, |this| {
            let markup = this.pick_alternative(CONTEXTS);
            this.fill_placeholders(&markup, |this| {
                this.random_control_structure(1, Self::random_html_action)
            })
        })
    }

    /// Generates an HTML template from random fragments of markup, so that most results are
    /// malformed.
    pub(super) fn random_malformed_markup(&mut self) -> String {
        let wrappers = [
            ("", ""),
            ("<script>", "\n</script>"),
            ("<style>", "\n</style>"),
            ("<a ", ">"),
            ("<a onload=\"", "\">"),
        ];
        let (start, end) = wrappers[self.0.below(wrappers.len())];
        let leaf = |this: &mut Self| {
            this.concat_random_snippets(6, |this| {
                if this.0.below(4) == 0 {
                    this.random_html_action()
                } else {
                    this.pick_alternative(MARKUP)
                }
            })
        };
        format!("{start}{}{end}", self.random_control_structure(1, leaf))
    }
}
