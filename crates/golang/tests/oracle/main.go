// Executes templates with Go's own packages.
//
// Without arguments, it reads a JSON list of cases and prints a JSON list of their results.
// `go run main.go cases.txt` records the results of the cases in that file.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	html "html/template"
	"os"
	"strings"
	text "text/template"
	"time"
	_ "time/tzdata"
)

type KV map[string]string

func (kv KV) Size() int { return len(kv) }
func (kv KV) Without(s string) KV {
	r := KV{}
	for k, v := range kv {
		if k != s {
			r[k] = v
		}
	}
	return r
}

type Item struct {
	Name  string
	Value any
}

type Items []Item

func (i Items) Last() []Item { return i[len(i)-1:] }

type Data struct {
	Name   string
	Labels KV
	Plain  map[string]string
	Items  Items
	N      int
	F      float64
	At     time.Time
	For    time.Duration
	Any    map[string]any
	Bad    string
}

var data = &Data{
	Name:   "web",
	Labels: KV{"job": "api", "a": "<b>"},
	Plain:  map[string]string{"x": "1"},
	Items:  Items{{"one", 1.0}, {"two", 2.5}},
	N:      3,
	F:      1234567.0,
	At:     time.Unix(1766080513, 120000000).UTC(),
	For:    90 * time.Second,
	Any:    map[string]any{"k": []any{1, "s"}},
	Bad:    `"><script>alert('x')</script> a+b&c`,
}

var funcs = map[string]any{
	"up":      strings.ToUpper,
	"fail":    func(s string) (string, error) { return "", errors.New("no " + s) },
	"safe":    func(s string) html.HTML { return html.HTML(s) },
	"safeUrl": func(s string) html.URL { return html.URL(s) },
	"list":    func(items ...any) []any { return items },
	"toDate":  func(layout, s string) (time.Time, error) { return time.ParseInLocation(layout, s, time.UTC) },
	"tz": func(name string, t time.Time) (time.Time, error) {
		location, err := time.LoadLocation(name)
		if err != nil {
			return t, err
		}
		return t.In(location), nil
	},
}

// execute returns the output up to an error, and the error or the empty string.
func execute(mode, source string) [2]string {
	var out strings.Builder
	var err error
	if mode == "html" {
		t, e := html.New("t").Option("missingkey=zero").Funcs(funcs).Parse(source)
		if err = e; err == nil {
			err = t.Execute(&out, data)
		}
	} else {
		t, e := text.New("t").Option("missingkey=zero").Funcs(funcs).Parse(source)
		if err = e; err == nil {
			err = t.Execute(&out, data)
		}
	}
	if err != nil {
		return [2]string{out.String(), err.Error()}
	}
	return [2]string{out.String(), ""}
}

func record(path string) error {
	file, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var out strings.Builder
	for _, block := range strings.Split(string(file), "=== ")[1:] {
		mode, rest, _ := strings.Cut(block, "\n")
		source, _, _ := strings.Cut(rest, "\n--- ")
		if result := execute(mode, source); result[1] != "" {
			fmt.Fprintf(&out, "=== %s\n%s\n--- error\n%s\n", mode, source, result[1])
		} else {
			fmt.Fprintf(&out, "=== %s\n%s\n--- ok\n%s\n", mode, source, result[0])
		}
	}
	return os.WriteFile(path, []byte(out.String()), 0o644)
}

func pipe() error {
	var cases [][2]string
	if err := json.NewDecoder(os.Stdin).Decode(&cases); err != nil {
		return err
	}
	for i, c := range cases {
		cases[i] = execute(c[0], c[1])
	}
	return json.NewEncoder(os.Stdout).Encode(cases)
}

func main() {
	run := pipe
	if len(os.Args) > 1 {
		run = func() error { return record(os.Args[1]) }
	}
	if err := run(); err != nil {
		panic(err)
	}
}
