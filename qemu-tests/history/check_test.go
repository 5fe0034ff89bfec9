package main

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

// buildHistory takes operations such as "read 1", "ok 1 2" (a write of 2 over 1), "conflict 1 3" and "unknown 1 4", where
// 0 is the missing key. Each takes a second and follows the one before, unless it ends in "slowly". "snapshot" and
// "healed" mark those moments.
func buildHistory(script string) ([]operation, rules) {
	toState := func(number string) state {
		if number == "0" {
			return state{}
		}
		return state{"v" + number, number}
	}
	var history []operation
	rules, phase := rules{searchLimit: 20 * time.Second}, duringStory
	for i, step := range strings.Split(script, ",") {
		words, now := strings.Fields(step), int64(2*i+1)*1e9
		o := operation{Call: now, Return: now + 1e9, Phase: phase, Server: "cp", Key: "k", Kind: read, Outcome: succeeded, line: i + 1}
		switch words[0] {
		case "snapshot":
			rules.restoredTo = now
			continue
		case "healed":
			rules.hasHealed, phase = true, afterHealing
			continue
		case "read":
			o.State = toState(words[1])
		default:
			o.Kind, o.Outcome, o.Expected, o.State = write, outcome(words[0]), toState(words[1]), toState(words[2])
			if o.Outcome != succeeded {
				o.State.Version = ""
			}
		}
		if strings.HasSuffix(step, "slowly") {
			o.Return += 6e9
		}
		history = append(history, o)
	}
	return history, rules
}

func TestLegalHistoriesPass(t *testing.T) {
	for name, script := range map[string]string{
		"conflict":                      "read 0, ok 0 1, ok 1 2, conflict 1 3, healed, read 2",
		"read beside a write":           "ok 0 1, ok 1 2 slowly, read 1, read 2",
		"unknown write without effect":  "ok 0 1, unknown 1 2, read 1, ok 1 3, healed, read 3",
		"unknown write that comes late": "ok 0 1, unknown 1 2, read 1, read 1, conflict 1 3, healed, read 2",
		"second of two unknown writes":  "ok 0 1, unknown 1 2, unknown 1 3, read 3, ok 3 4",
		"unknown write that none reads": "ok 0 1, unknown 1 2, conflict 1 3, unknown 1 4",
		"restore":                       "ok 0 1, snapshot, ok 1 2, read 1, ok 1 3, healed, read 3",
		"restore of newer data":         "ok 0 1, snapshot, ok 1 2, ok 2 3, healed, read 2",
		"restore from before the key":   "snapshot, ok 0 1, read 0, ok 0 2, healed, read 2",
		"old members beside the new":    "ok 0 1, snapshot, ok 1 2, ok 1 3, read 2, ok 2 4, healed, read 3",
		"write during the snapshot":     "ok 0 1, ok 1 2 slowly, snapshot, healed, read 1",
		"write seen before its answer":  "ok 0 1, ok 1 2 slowly, read 2, snapshot, healed, read 2",
		"unknown write that is undone":  "ok 0 1, snapshot, unknown 1 2, read 2, healed, read 1, ok 1 3",
		"late write after a restore":    "ok 0 1, snapshot, unknown 1 2, healed, read 1, conflict 1 3, read 2",
	} {
		if err := checkKey(buildHistory(script)); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestFaultsAreFoundAndNamed(t *testing.T) {
	for name, test := range map[string]struct{ script, verdict string }{
		"stale read":                  {"ok 0 1, ok 1 2, read 1, read 2", "explains\n  line 3,"},
		"lost write":                  {"ok 0 1, ok 1 2, healed, read 1", "holds v2 (version 2), by\n  line 2,"},
		"lost key":                    {"ok 0 1, healed, read 0", "read nothing"},
		"two writes over one version": {"ok 0 1, ok 1 2, ok 1 3", "explains\n  line 3,"},
		"conflict without a cause":    {"ok 0 1, conflict 1 2", "explains\n  line 2,"},
		"conflict before its cause":   {"ok 0 1, conflict 1 2, unknown 1 3, read 3", "explains\n  line 2,"},
		"conflict that is taken back": {"ok 0 1, unknown 1 2, conflict 1 3, read 1", "not linearizable"},
		"refused write with effect":   {"ok 0 1, ok 1 2, conflict 1 3, read 3", "explains\n  line 4,"},
		"unknown write, seen, lost":   {"ok 0 1, unknown 1 2, read 2, read 1", "explains\n  line 4,"},
		"value from nowhere":          {"read 7", "holds nothing\nand"},
		"no last read":                {"ok 0 1, healed", "after the healing"},
		"loss before the snapshot":    {"ok 0 1, ok 1 2, snapshot, healed, read 1", "v2 (version 2) over v1 (version 1): ok\nis lost in\n  line 5,"},
		"loss that a write covers":    {"ok 0 1, ok 1 2, snapshot, ok 1 3, healed, read 3", "is lost in\n  line 4,"},
		"loss of a value once read":   {"ok 0 1, unknown 1 2, read 2, snapshot, healed, read 1", "is lost in"},
		"loss of the key by restore":  {"ok 0 1, snapshot, healed, read 0", "is lost in"},
		"stale before the snapshot":   {"ok 0 1, ok 1 2, read 1, snapshot, healed, read 2", "before the snapshot"},
		"invented after the snapshot": {"snapshot, healed, read 7", "no write explains"},
		"two clusters after healing":  {"ok 0 1, snapshot, ok 1 2, ok 1 3, healed, read 3, read 2", "after the healing"},
	} {
		if err := checkKey(buildHistory(test.script)); err == nil || !strings.Contains(err.Error(), test.verdict) {
			t.Errorf("%s: expected %q, found %v", name, test.verdict, err)
		}
	}
}

func TestManyUnknownWritesLeaveTheSearchSmall(t *testing.T) {
	script := "ok 0 1"
	for i := 1; i < 1000; i++ {
		script += fmt.Sprintf(", unknown %[1]d a%[1]d, unknown %[1]d %[2]d, unknown %[1]d b%[1]d, read %[2]d", i, i+1)
	}
	if err := checkHistory(buildHistory(script)); err != nil {
		t.Error(err)
	}
	if err := checkHistory(buildHistory(script + ", read 999")); err == nil || !strings.HasPrefix(err.Error(), "k: not linearizable") {
		t.Errorf("found %v", err)
	}
}

func TestSearchWithoutVerdictFails(t *testing.T) {
	history, rules := buildHistory("ok 0 1" + strings.Repeat(", read 1", 60) + ", read 2")
	for i := range history {
		history[i].Return = 1e12
	}
	rules.searchLimit = 10 * time.Millisecond
	if err := checkKey(history, rules); err == nil {
		t.Error("the history has passed")
	}
}

func TestHistoryWithFewSuccessesFails(t *testing.T) {
	history, rules := buildHistory("ok 0 1" + strings.Repeat(", unknown 1 2", 50) + ", healed" + strings.Repeat(", read 1", 50))
	for _, history := range [][]operation{history, nil} {
		if err := checkHistory(history, rules); err == nil || !strings.Contains(err.Error(), "too few") {
			t.Errorf("found %v", err)
		}
	}
}
