// Package sockets finds the process at the other end of a loopback connection.
package sockets

import (
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"os"
	"syscall"
)

// socketID is inet_diag_sockid of sock_diag(7). Ports and addresses are in network order.
type socketID struct {
	LocalPort, RemotePort [2]byte
	Local, Remote         [16]byte
	Interface             uint32
	Cookie                uint64
}

// PeerInode returns the inode of the other end of a loopback connection, or 0 if its process has closed it.
// It asks the kernel for that one socket, since reading /proc/net/tcp for each connection cannot keep up with redials.
func PeerInode(connection net.Conn) (uint32, error) {
	const sockDiagByFamily, anyState, anyCookie = 20, math.MaxUint32, math.MaxUint64
	request := struct {
		Header           syscall.NlMsghdr
		Family, Protocol uint8
		_                [2]byte
		States           uint32
		ID               socketID
	}{Family: syscall.AF_INET, Protocol: syscall.IPPROTO_TCP, States: anyState, ID: socketID{Cookie: anyCookie}}
	request.Header = syscall.NlMsghdr{Len: uint32(binary.Size(request)), Type: sockDiagByFamily, Flags: syscall.NLM_F_REQUEST}
	local, remote := connection.RemoteAddr().(*net.TCPAddr), connection.LocalAddr().(*net.TCPAddr)
	binary.BigEndian.PutUint16(request.ID.LocalPort[:], uint16(local.Port))
	binary.BigEndian.PutUint16(request.ID.RemotePort[:], uint16(remote.Port))
	copy(request.ID.Local[:], local.IP.To4())
	copy(request.ID.Remote[:], remote.IP.To4())
	message, err := binary.Append(nil, binary.NativeEndian, request)
	if err != nil {
		return 0, err
	}

	socket, err := syscall.Socket(syscall.AF_NETLINK, syscall.SOCK_DGRAM|syscall.SOCK_CLOEXEC, syscall.NETLINK_INET_DIAG)
	if err != nil {
		return 0, err
	}
	defer syscall.Close(socket)
	if _, err := syscall.Write(socket, message); err != nil {
		return 0, err
	}
	buffer := make([]byte, 1024)
	if _, err := syscall.Read(socket, buffer); err != nil {
		return 0, err
	}
	var response struct {
		Header syscall.NlMsghdr
		// Errno overlays the first fields of inet_diag_msg.
		Errno int32
		_     socketID
		_     [4]uint32
		Inode uint32
	}
	if _, err := binary.Decode(buffer, binary.NativeEndian, &response); err != nil {
		return 0, err
	}
	if response.Header.Type == syscall.NLMSG_ERROR {
		return 0, syscall.Errno(-response.Errno)
	}
	return response.Inode, nil
}

// IsOpenIn reports whether a process has the socket open.
func IsOpenIn(pid int, inode uint32) bool {
	dir, socket := fmt.Sprintf("/proc/%d/fd/", pid), fmt.Sprintf("socket:[%d]", inode)
	descriptors, _ := os.ReadDir(dir)
	for _, descriptor := range descriptors {
		if target, _ := os.Readlink(dir + descriptor.Name()); target == socket {
			return true
		}
	}
	return false
}

// Check tries the look-up on a connection of this program to an idle listener.
func Check(listener net.Listener) error {
	dialled, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		return err
	}
	defer dialled.Close()
	accepted, err := listener.Accept()
	if err != nil {
		return err
	}
	defer accepted.Close()
	if inode, err := PeerInode(accepted); err != nil || !IsOpenIn(os.Getpid(), inode) {
		return fmt.Errorf("cannot tell which process owns a connection (inode %d, error %v): the kernel needs tcp_diag", inode, err)
	}
	return nil
}
