// Command history records what clients of a cluster read and write, and checks that it is linearizable.
//
//	history record -kubeconfig FILE -servers FILE -prefix NAME -history FILE
//	history check -history FILE [-healed] [-restored-to UNIX-NANOSECONDS]
//
// record prints "ready" when its ConfigMaps exist, and runs until its standard input has a line or is closed. A line
// says that the cluster has healed, and asks for a last read and write of each key through each server.
//
// check prints its verdict, and exits with 0 only if the history has passed.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"time"
)

func main() {
	err := errors.New("expected the command record or check")
	if len(os.Args) > 1 && os.Args[1] == "record" {
		err = runRecord(os.Args[2:])
	} else if len(os.Args) > 1 && os.Args[1] == "check" {
		err = runCheck(os.Args[2:])
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func runRecord(arguments []string) error {
	flags := flag.NewFlagSet("record", flag.ExitOnError)
	kubeconfig := flags.String("kubeconfig", "", "the admin's kubeconfig")
	servers := flags.String("servers", "", "a file with HOST:PORT on each line, which may be replaced at any time")
	prefix := flags.String("prefix", "", "the beginning of the ConfigMaps' names, which no earlier history has used")
	path := flags.String("history", "", "the file to create")
	flags.Parse(arguments)
	api, err := loadAPIClient(*kubeconfig)
	if err != nil {
		return err
	}
	file, err := os.Create(*path)
	if err != nil {
		return err
	}
	defer file.Close()
	return newRecorder(api, *servers, *prefix, file).run(250*time.Millisecond, os.Stdin, os.Stdout)
}

func runCheck(arguments []string) error {
	flags := flag.NewFlagSet("check", flag.ExitOnError)
	path := flags.String("history", "", "the file that record has written")
	var rules rules
	flags.BoolVar(&rules.hasHealed, "healed", false, "require a last read and write of each key")
	flags.Int64Var(&rules.restoredTo, "restored-to", 0, "allow the loss of what is newer, in nanoseconds since 1970")
	flags.DurationVar(&rules.searchLimit, "search-limit", 30*time.Second, "the time for one search of Porcupine")
	flags.Parse(arguments)
	file, err := os.Open(*path)
	if err != nil {
		return err
	}
	defer file.Close()
	history, err := parseHistory(file)
	if err != nil {
		return fmt.Errorf("can't read %s: %w", *path, err)
	}
	fmt.Println(summarize(history))
	return checkHistory(history, rules)
}
