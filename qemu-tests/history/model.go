package main

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// applyOperation is the model of one key. It returns whether the answer fits the state, and the next state.
func applyOperation(current state, o operation) (bool, state) {
	isExpected := current.Version == o.Expected.Version
	switch {
	case o.Kind == read:
		return o.State == current, current
	case o.Outcome == conflicted:
		return !isExpected, current
	case isExpected:
		return true, o.State
	default:
		return o.Outcome == unknown, current
	}
}

// prepareSearch leaves out what can't change the verdict. Each write with an unknown outcome stays open to the end of
// the history, and would double the search. But values are unique, and every write has a condition:
//   - If a read has seen the value, the write has taken effect before that read returned.
//   - Otherwise no write can have followed it, so it can only explain conflicts over a version that has no known
//     successor. The earliest such write explains all that a later one could.
func prepareSearch(initial state, operations []operation) []porcupine.Operation {
	firstSeen, isLast := map[string]operation{}, map[string]bool{initial.Version: true}
	for _, o := range filter(operations, hasSucceeded) {
		isLast[o.State.Version] = true
		if first, isSeen := firstSeen[o.State.Value]; !isSeen || o.Return < first.Return {
			firstSeen[o.State.Value] = o
		}
	}
	for _, o := range operations {
		if _, isSeen := firstSeen[o.State.Value]; isSeen && o.Kind == write {
			delete(isLast, o.Expected.Version)
		}
	}
	var search []porcupine.Operation
	for _, o := range slices.SortedFunc(slices.Values(operations), compareCalls) {
		end := o.Return
		if o.Outcome == unknown {
			switch first, isSeen := firstSeen[o.State.Value]; {
			case o.Kind == read:
				continue
			case isSeen:
				o.State, end = first.State, max(o.Call, first.Return)
			case isLast[o.Expected.Version]:
				delete(isLast, o.Expected.Version)
				o.State.Version, end = "unknown", math.MaxInt64
			default:
				continue
			}
		}
		search = append(search, porcupine.Operation{Input: o, Call: o.Call, Return: end})
	}
	return search
}

// checkLinearizable checks the operations of one key.
func checkLinearizable(initial state, operations []operation, limit time.Duration) error {
	model := porcupine.Model{
		Init: func() any { return initial },
		Step: func(current, o, _ any) (bool, any) { return applyOperation(current.(state), o.(operation)) },
	}
	search := prepareSearch(initial, operations)
	switch result, info := porcupine.CheckOperationsVerbose(model, search, limit); result {
	case porcupine.Ok:
		return nil
	case porcupine.Illegal:
		return explainViolation(initial, search, slices.Concat(info.PartialLinearizationsOperations()...))
	default:
		return fmt.Errorf("Porcupine has reached no verdict on %d operations in %s", len(search), limit)
	}
}

// explainViolation names the end of the longest legal order, and the first operation that can't follow it.
func explainViolation(current state, search []porcupine.Operation, orders [][]porcupine.Operation) error {
	longest := slices.MaxFunc(append(orders, nil), func(a, b []porcupine.Operation) int { return len(a) - len(b) })
	isPlaced, cause := map[operation]bool{}, ""
	for _, step := range longest {
		o := step.Input.(operation)
		isPlaced[o] = true
		if _, next := applyOperation(current, o); next != current {
			current, cause = next, fmt.Sprintf(", by\n  %s", o)
		}
	}
	rest := slices.DeleteFunc(search, func(step porcupine.Operation) bool { return isPlaced[step.Input.(operation)] })
	if len(rest) == 0 {
		return errors.New("not linearizable")
	}
	next := slices.MinFunc(rest, func(a, b porcupine.Operation) int { return cmp.Compare(a.Return, b.Return) })
	return fmt.Errorf("not linearizable. The key holds %s%s\nand no order explains\n  %s", current, cause, next.Input)
}

func hasSucceeded(o operation) bool { return o.Outcome == succeeded }

func compareCalls(a, b operation) int { return cmp.Compare(a.Call, b.Call) }
