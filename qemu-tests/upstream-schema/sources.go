package main

import (
	"encoding/json"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

// sources reads the modules that one go.mod pins.
type sources struct {
	modfile  string
	modules  map[string]string
	packages map[string][]*ast.File
}

func newSources(modfile string) *sources {
	return &sources{must(filepath.Abs(modfile)), map[string]string{}, map[string][]*ast.File{}}
}

// findModule returns a module's folder, and downloads the module if Go's cache lacks it.
func (s *sources) findModule(module string) string {
	if s.modules[module] == "" {
		command := exec.Command("go", "mod", "download", "-json", "-modfile", s.modfile, module)
		command.Dir, command.Stderr = filepath.Dir(s.modfile), os.Stderr
		output, err := command.Output()
		var answer struct{ Dir string }
		if err != nil || json.Unmarshal(output, &answer) != nil || answer.Dir == "" {
			log.Fatalf("can't download %s: %v\n%s", module, err, output)
		}
		s.modules[module] = answer.Dir
	}
	return s.modules[module]
}

// findKubernetesPath returns the file or folder of a path of the form k8s.io/MODULE/REST.
func (s *sources) findKubernetesPath(path string) string {
	module, rest, _ := strings.Cut(strings.TrimPrefix(path, "k8s.io/"), "/")
	return filepath.Join(s.findModule("k8s.io/"+module), rest)
}

// parsePackage parses the Go files of a folder, without tests and the large generated code for protocol buffers.
func (s *sources) parsePackage(folder string) []*ast.File {
	if s.packages[folder] == nil {
		for _, entry := range must(os.ReadDir(folder)) {
			name := entry.Name()
			if strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go") && !strings.HasSuffix(name, ".pb.go") {
				file := must(parser.ParseFile(token.NewFileSet(), filepath.Join(folder, name), nil, parser.SkipObjectResolution))
				s.packages[folder] = append(s.packages[folder], file)
			}
		}
	}
	return s.packages[folder]
}

func unquote(literal *ast.BasicLit) string {
	return must(strconv.Unquote(literal.Value))
}
