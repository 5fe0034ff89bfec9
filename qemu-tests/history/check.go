package main

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"
)

// A story with fewer successful reads and writes shows nothing.
const minSuccesses = 20

// rules say what has happened to the cluster of a history.
type rules struct {
	hasHealed bool
	// Unless this is 0, etcd has been taken back once or more, at unknown times, to data that is at least this new.
	restoredTo  int64
	searchLimit time.Duration
}

func summarize(history []operation) string {
	count := func(kind kind, outcome outcome) int {
		return len(filter(history, func(o operation) bool { return o.Kind == kind && o.Outcome == outcome }))
	}
	return fmt.Sprintf("%d reads, %d writes, %d conflicts; %d reads and %d writes without a result", count(read, succeeded),
		count(write, succeeded), count(write, conflicted), count(read, unknown), count(write, unknown))
}

// checkHistory returns the first fault of each key.
func checkHistory(history []operation, rules rules) error {
	var faults []error
	byKey := map[string][]operation{}
	for _, o := range slices.SortedFunc(slices.Values(history), compareCalls) {
		byKey[o.Key] = append(byKey[o.Key], o)
	}
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		if err := checkKey(byKey[key], rules); err != nil {
			faults = append(faults, fmt.Errorf("%s: %w", key, err))
		}
	}
	successes := filter(history, func(o operation) bool { return o.Phase == duringStory && hasSucceeded(o) })
	if len(successes) < minSuccesses {
		faults = append(faults, fmt.Errorf("only %d requests have succeeded during the story, too few for a verdict", len(successes)))
	}
	return errors.Join(faults...)
}

// checkKey takes the operations of one key, in the order of their calls.
func checkKey(operations []operation, rules rules) error {
	healedRead := slices.IndexFunc(operations, func(o operation) bool {
		return o.Phase == afterHealing && o.Kind == read && hasSucceeded(o)
	})
	var err error
	if rules.restoredTo == 0 {
		err = checkLinearizable(state{}, operations, rules.searchLimit)
	} else {
		err = checkRestoredKey(operations, healedRead, rules)
	}
	if err == nil && rules.hasHealed && healedRead < 0 {
		return errors.New("no read has succeeded after the healing, so a lost write would go unnoticed")
	}
	return err
}

// checkRestoredKey checks the time before the snapshot, the descent of all values, and the time from the operation
// healedRead on, if there is one. In between, old members may serve beside restored ones, so no single order exists.
func checkRestoredKey(operations []operation, healedRead int, rules rules) error {
	before := filter(operations, func(o operation) bool { return o.Call < rules.restoredTo })
	for i, o := range before {
		if o.Return >= rules.restoredTo {
			before[i].Outcome = unknown
		}
	}
	if err := checkLinearizable(state{}, before, rules.searchLimit); err != nil {
		return fmt.Errorf("before the snapshot: %w", err)
	}
	if err := checkDescent(operations, rules.restoredTo); err != nil || healedRead < 0 {
		return err
	}
	// An earlier write with an unknown outcome may still be under way.
	after := filter(operations[:healedRead], func(o operation) bool { return o.Outcome == unknown })
	after = append(after, operations[healedRead:]...)
	if err := checkLinearizable(operations[healedRead].State, after, rules.searchLimit); err != nil {
		return fmt.Errorf("after the healing: %w", err)
	}
	return nil
}

// checkDescent checks what old and restored members have in common. Each write names the value that it replaces, so the
// values form a tree. What is seen after the snapshot's time must descend from all that was seen before it.
func checkDescent(operations []operation, restoredTo int64) error {
	writes := map[string]operation{}
	for _, o := range filter(operations, func(o operation) bool { return o.Kind == write && o.Outcome != conflicted }) {
		writes[o.State.Value] = o
	}
	descendsFrom := func(value, ancestor string) bool {
		// The bound matters only for a damaged history, whose writes form a circle.
		for i := 0; value != ancestor && i < len(writes) && value != ""; i++ {
			value = writes[value].Expected.Value
		}
		return value == ancestor
	}
	var newest operation
	successes := filter(operations, hasSucceeded)
	for _, o := range successes {
		if o.Return < restoredTo && !descendsFrom(newest.State.Value, o.State.Value) {
			newest = o
		}
	}
	versions := map[string]string{"": ""}
	for _, o := range successes {
		origin, isWritten := writes[o.State.Value]
		if version, isKnown := versions[o.State.Value]; isKnown && version != o.State.Version {
			return fmt.Errorf("a value that had version %q has another one in\n  %s", version, o)
		} else if o.State != (state{}) && (!isWritten || origin.Call > o.Return) {
			return fmt.Errorf("no write explains\n  %s", o)
		} else if o.Call >= restoredTo && !descendsFrom(o.State.Value, newest.State.Value) {
			seconds := time.Duration(restoredTo - o.origin).Seconds()
			return fmt.Errorf("a restore may lose only what is newer than %.2f s, but\n  %s\nis lost in\n  %s", seconds, newest, o)
		}
		versions[o.State.Value] = o.State.Version
	}
	return nil
}
