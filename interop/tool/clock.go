package main

import (
	"bytes"
	"debug/elf"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
)

// shiftClock shifts the wall clock of one stopped process. Go and the C library both call clock_gettime in the vDSO, so
// this function is replaced. The kernel copies the changed pages for that process, as for a breakpoint.
func shiftClock(args []string) error {
	flags := flag.NewFlagSet("clock", flag.ExitOnError)
	pid := flags.Int("pid", 0, "the process")
	offset := flags.Duration("offset", 0, "the distance from the real time, up to 68 years")
	if err := flags.Parse(args); err != nil {
		return err
	}
	if runtime.GOARCH != "amd64" {
		return errors.New("this command needs x86-64")
	}
	start, end, err := findVDSO(*pid)
	if err != nil {
		return err
	}
	memory, err := os.OpenFile(fmt.Sprintf("/proc/%d/mem", *pid), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer memory.Close()
	image := make([]byte, end-start)
	if _, err := memory.ReadAt(image, start); err != nil {
		return err
	}
	entry, err := findSymbol(image, "__vdso_clock_gettime")
	if err != nil {
		return err
	}
	code := []byte{
		0xb8, 228, 0, 0, 0, // mov eax, SYS_clock_gettime
		0x0f, 0x05, // syscall
		0x85, 0xff, // test edi, edi: CLOCK_REALTIME is 0
		0x75, 7, // jnz to the ret
		0x48, 0x81, 0x06, // add qword [rsi], seconds
	}
	code = append(binary.LittleEndian.AppendUint32(code, uint32(int32(offset.Seconds()))), 0xc3) // ret
	// The end of the last page is padding.
	place := end - int64(len(code))
	if _, err := memory.WriteAt(code, place); err != nil {
		return err
	}
	jump := binary.LittleEndian.AppendUint32([]byte{0xe9}, uint32(place-(start+entry+5)))
	_, err = memory.WriteAt(jump, start+entry)
	return err
}

func findVDSO(pid int) (start, end int64, err error) {
	maps, err := os.ReadFile(fmt.Sprintf("/proc/%d/maps", pid))
	if err != nil {
		return 0, 0, err
	}
	for line := range strings.Lines(string(maps)) {
		if strings.Contains(line, "[vdso]") {
			_, err = fmt.Sscanf(line, "%x-%x", &start, &end)
			return start, end, err
		}
	}
	return 0, 0, errors.New("the process has no vDSO")
}

func findSymbol(image []byte, name string) (int64, error) {
	file, err := elf.NewFile(bytes.NewReader(image))
	if err != nil {
		return 0, err
	}
	symbols, err := file.DynamicSymbols()
	if err != nil {
		return 0, err
	}
	at := slices.IndexFunc(symbols, func(symbol elf.Symbol) bool { return symbol.Name == name })
	if at < 0 {
		return 0, fmt.Errorf("the vDSO has no %s", name)
	}
	return int64(symbols[at].Value), nil
}
