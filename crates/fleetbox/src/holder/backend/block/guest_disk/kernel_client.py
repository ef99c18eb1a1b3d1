# Connects a guest's /dev/nbd0 to the port of the host in the first argument, as nbd-client(8) does, and writes a file
# system to the device.
import fcntl, os, socket, struct, subprocess, sys, threading

SET_SOCK, SET_BLKSIZE, DO_IT, SET_SIZE_BLOCKS, SET_FLAGS = (0xAB00 + n for n in (0, 1, 3, 7, 10))  # linux/nbd.h
FIXED_WITHOUT_ZEROES, EXPORT_NAME = 3, 1

# Soon after a warm start the users' processes are frozen for a moment, and an interrupted DO_IT disconnects the device.
with open("/sys/fs/cgroup/cgroup.procs", "w") as root_group:
    root_group.write("0")

server = socket.create_connection(("host.fleetbox.internal", int(sys.argv[1])))
assert server.recv(18, socket.MSG_WAITALL).startswith(b"NBDMAGICIHAVEOPT")
server.sendall(struct.pack("!I8sII", FIXED_WITHOUT_ZEROES, b"IHAVEOPT", EXPORT_NAME, 0))
size_bytes, flags = struct.unpack("!QH", server.recv(10, socket.MSG_WAITALL))

subprocess.run(["modprobe", "nbd", "nbds_max=1"], check=True)
device = os.open("/dev/nbd0", os.O_RDWR)


def serve():
    # The kernel wants all of these calls from one thread. The last one lasts as long as the connection.
    fcntl.ioctl(device, SET_BLKSIZE, 512)
    fcntl.ioctl(device, SET_SIZE_BLOCKS, size_bytes // 512)
    fcntl.ioctl(device, SET_FLAGS, flags)
    fcntl.ioctl(device, SET_SOCK, server.fileno())
    fcntl.ioctl(device, DO_IT)


threading.Thread(target=serve, daemon=True).start()
subprocess.run(["sh", "-ec", """
until [ "$(cat /sys/block/nbd0/size)" != 0 ]; do sleep 0.1; done
mkfs.ext4 -q /dev/nbd0 64M
mount /dev/nbd0 /mnt
seq 500000 >/mnt/numbers
umount /mnt
mount -o ro /dev/nbd0 /mnt
seq 500000 | cmp - /mnt/numbers
umount /mnt
sync /dev/nbd0
"""], check=True)
