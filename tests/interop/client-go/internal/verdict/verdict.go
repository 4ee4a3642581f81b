// Package verdict collects the requirements of a long run, each with its measured figure.
package verdict

import (
	"fmt"
	"slices"
)

type verdict struct {
	met          bool
	name, figure string
}

// List holds verdicts in the order in which they are printed.
type List []verdict

// Add records a requirement and formats its figure.
func (l *List) Add(met bool, name, format string, arguments ...any) {
	*l = append(*l, verdict{met, name, fmt.Sprintf(format, arguments...)})
}

// Met reports whether all requirements are met.
func (l List) Met() bool {
	return !slices.ContainsFunc(l, func(one verdict) bool { return !one.met })
}

// Print writes a line for each requirement.
func (l List) Print() {
	for _, one := range l {
		fmt.Printf("%-4s  %-42s %s\n", map[bool]string{true: "ok", false: "MISS"}[one.met], one.name, one.figure)
	}
}
