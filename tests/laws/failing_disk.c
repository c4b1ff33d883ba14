// A disk that fails on request, for LD_PRELOAD. It stands before the C library, so it also meets
// what TensorStore and other compiled code do, in every thread.
//
// An operation is a verb and a path below the watched folder, such as "write run/metrics.jsonl".
// Random parts of a path become "*", so an operation has the same name in every run.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PATH = 4096 };
static char root[PATH], fault[16], chosen[PATH];
static int journal = -1, left, is_full;
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;

// Lists the operations below `folder` in the file `descriptor` (-1: watch nothing). The `number`-th
// `operation` meets the fault `kind`, which is "full", "error" or "kill", and is marked with "!".
void watch(const char *folder, int descriptor, const char *kind, const char *operation, int number) {
  pthread_mutex_lock(&mutex);
  snprintf(root, PATH, "%s/", folder);
  snprintf(fault, sizeof fault, "%s", kind);
  snprintf(chosen, PATH, "%s", operation);
  journal = descriptor, left = number, is_full = 0;
  pthread_mutex_unlock(&mutex);
}

// Writes the name of an operation on `path`, which is relative to the open file or folder `at`.
// Returns 0 if it is not watched.
static int name_of(const char *verb, int at, const char *path, char *name) {
  char link[64], base[PATH] = "", whole[2 * PATH];
  if (path[0] != '/') {
    snprintf(link, sizeof link, at == AT_FDCWD ? "/proc/self/cwd" : "/proc/self/fd/%d", at);
    if (readlink(link, base, PATH - 1) < 0) return 0;
  }
  snprintf(whole, sizeof whole, "%s%s%s", base, base[0] && path[0] ? "/" : "", path);
  if (strncmp(whole, root, strlen(root)) || strlen(whole) > PATH - 64) return 0;
  name += sprintf(name, "%s ", verb);
  for (const char *rest = whole + strlen(root); *rest;) {
    size_t digits = strspn(rest, "0123456789abcdef");
    if (!strncmp(rest, "/tmp", 4) && strcspn(rest + 1, "/") == 11) // of Python's `tempfile`
      name += sprintf(name, "/tmp*"), rest += 12;
    else if (digits >= 6)
      *name++ = '*', rest += digits;
    else
      *name++ = *rest++;
  }
  *name = 0;
  return 1;
}

// Returns whether an operation fails, and then sets errno. A write that meets a full disk or a kill
// is torn: it has `size` bytes at `data`, and gets half of them through.
static int fails(const char *verb, int at, const char *path, const void *data, size_t *size) {
  char name[PATH], line[PATH + 4];
  int before = errno, error = 0;
  if (journal >= 0 && path && name_of(verb, at, path, name)) {
    pthread_mutex_lock(&mutex);
    int is_met = !strcmp(name, chosen) && --left == 0, tears = is_met && size && *size > 1;
    syscall(SYS_write, journal, line, sprintf(line, "%s%s\n", is_met ? "!" : "", name));
    if (is_met && !strcmp(fault, "kill")) {
      if (tears) syscall(SYS_write, at, data, *size / 2);
      kill(getpid(), SIGKILL);
      pause();
    }
    is_full |= is_met && !strcmp(fault, "full");
    if (is_full && tears)
      *size /= 2;
    else if (is_full && strstr("create write mkdir link", verb))
      error = ENOSPC;
    else if (is_met)
      error = is_full ? ENOSPC : EIO;
    pthread_mutex_unlock(&mutex);
  }
  errno = error ? error : before;
  return error;
}

// All arguments of these functions are integers or pointers, so they can be passed on as words.
typedef long word;
#define REAL(function) \
  static word (*real)(word, ...); \
  if (!real) real = dlsym(RTLD_NEXT, #function)
#define WRAP(function, verb, at, path, failure) \
  word wrapped_##function(word, word, word, word, word, word) __asm__(#function); \
  word wrapped_##function(word a, word b, word c, word d, word e, word f) { \
    REAL(function); \
    return fails(verb, at, (const char *)(path), 0, 0) ? failure : real(a, b, c, d, e, f); \
  }
#define ON_PATH(function, verb, path) WRAP(function, verb, AT_FDCWD, path, -1)
#define ON_FILE(function, verb, file) WRAP(function, verb, file, "", -1)
#define OPENS(flags) ((flags) & O_CREAT || ((flags) & O_TMPFILE) == O_TMPFILE ? "create" : "open")

ON_PATH(open, OPENS(b), a)
ON_PATH(open64, OPENS(b), a)
WRAP(openat, OPENS(c), a, b, -1)
WRAP(openat64, OPENS(c), a, b, -1)
WRAP(fopen, *(char *)b == 'r' ? "open" : "create", AT_FDCWD, a, 0)
WRAP(fopen64, *(char *)b == 'r' ? "open" : "create", AT_FDCWD, a, 0)
WRAP(opendir, "list", AT_FDCWD, a, 0)
WRAP(fdopendir, "list", a, "", 0)
ON_PATH(stat, "stat", a)
ON_PATH(stat64, "stat", a)
ON_PATH(lstat, "stat", a)
ON_PATH(lstat64, "stat", a)
ON_PATH(__xstat, "stat", b)
ON_PATH(__xstat64, "stat", b)
ON_PATH(__lxstat, "stat", b)
ON_PATH(__lxstat64, "stat", b)
ON_PATH(statvfs64, "stat", a)
ON_FILE(read, "read", a)
ON_FILE(pread, "read", a)
ON_FILE(pread64, "read", a)
ON_FILE(writev, "write", a)
ON_FILE(pwrite, "write", a)
ON_FILE(pwrite64, "write", a)
ON_FILE(sendfile, "write", a)
ON_FILE(sendfile64, "write", a)
ON_FILE(copy_file_range, "write", c)
ON_FILE(ftruncate, "truncate", a)
ON_FILE(ftruncate64, "truncate", a)
ON_FILE(flock, "lock", a)
ON_PATH(mkdir, "mkdir", a)
ON_PATH(link, "link", b)
WRAP(linkat, "link", c, d, -1)
ON_PATH(rename, "rename", b)
WRAP(renameat, "rename", c, d, -1)
WRAP(renameat2, "rename", c, d, -1)
ON_PATH(chmod, "chmod", a)
ON_PATH(unlink, "remove", a)
ON_PATH(rmdir, "remove", a)
WRAP(unlinkat, "remove", a, b, -1)

ssize_t write(int file, const void *data, size_t size) {
  REAL(write);
  return fails("write", file, "", data, &size) ? -1 : real(file, data, size);
}

// No trial cuts the power, so none has to wait for the real disk.
int fsync(int file) { return -!!fails("sync", file, "", 0, 0); }
int fdatasync(int file) { return fsync(file); }
