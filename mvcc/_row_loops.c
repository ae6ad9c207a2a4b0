/* The twins of the functions in row_loops.py, which documents them. For x86-64 only.
 *
 * No function runs Python code or releases the GIL while it walks a list, so the list cannot change.
 * Nothing here takes an offset or a size from the contents of a row.
 */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <nmmintrin.h>
#include <stdint.h>

#define INTACT 0x48674BC7
#define CHECKSUM_BYTES 4
#define ROW_KEY_BYTES 17
#define KVS_TAG 0x12

/* Borrow both halves of list[i], which must be of `type`. Return 0 with an exception otherwise. */
static int pair_at(PyObject *list, Py_ssize_t i, PyTypeObject *type, PyObject *pair[2]) {
    PyObject *item = PyList_GET_ITEM(list, i);
    if (PyTuple_Check(item) && PyTuple_GET_SIZE(item) == 2) {
        pair[0] = PyTuple_GET_ITEM(item, 0);
        pair[1] = PyTuple_GET_ITEM(item, 1);
        if (PyObject_TypeCheck(pair[0], type) && PyObject_TypeCheck(pair[1], type)) return 1;
    }
    PyErr_Format(PyExc_TypeError, "expected a pair of %s", type->tp_name);
    return 0;
}

static int write_big_endian(char *out, PyObject *number) {
    long long value = PyLong_AsLongLong(number);
    uint64_t swapped = __builtin_bswap64((uint64_t)value);
    memcpy(out, &swapped, sizeof swapped);
    return value != -1 || !PyErr_Occurred();
}

static PyObject *row_keys(PyObject *module, PyObject *arguments) {
    PyObject *revisions, *revision[2];
    if (!PyArg_ParseTuple(arguments, "O!", &PyList_Type, &revisions)) return NULL;
    PyObject *keys = PyList_New(0);
    for (Py_ssize_t i = 0; keys != NULL && i < PyList_GET_SIZE(revisions); i++) {
        char bytes[ROW_KEY_BYTES] = {[8] = '_'};
        int valid = pair_at(revisions, i, &PyLong_Type, revision) &&
                    write_big_endian(bytes, revision[0]) &&
                    write_big_endian(bytes + 9, revision[1]);
        PyObject *key = valid ? PyBytes_FromStringAndSize(bytes, ROW_KEY_BYTES) : NULL;
        if (key == NULL || PyList_Append(keys, key) < 0) Py_CLEAR(keys);
        Py_XDECREF(key);
    }
    return keys;
}

__attribute__((target("sse4.2"))) static uint32_t extend_crc(uint32_t crc, PyObject *bytes) {
    const char *data = PyBytes_AS_STRING(bytes);
    Py_ssize_t size = PyBytes_GET_SIZE(bytes), at = 0;
    for (uint64_t word; at + 8 <= size; at += 8) {
        memcpy(&word, data + at, 8);
        crc = (uint32_t)_mm_crc32_u64(crc, word);
    }
    for (; at < size; at++) crc = _mm_crc32_u8(crc, (unsigned char)data[at]);
    return crc;
}

static PyObject *all_intact(PyObject *module, PyObject *arguments) {
    PyObject *rows, *row[2];
    if (!PyArg_ParseTuple(arguments, "O!", &PyList_Type, &rows)) return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(rows); i++) {
        if (!pair_at(rows, i, &PyBytes_Type, row)) return NULL;
        if (~extend_crc(extend_crc(UINT32_MAX, row[0]), row[1]) != INTACT) Py_RETURN_FALSE;
    }
    Py_RETURN_TRUE;
}

static PyObject *sum_checksums(PyObject *module, PyObject *arguments) {
    PyObject *rows, *row[2];
    if (!PyArg_ParseTuple(arguments, "O!", &PyList_Type, &rows)) return NULL;
    uint64_t sum = 0;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(rows); i++) {
        if (!pair_at(rows, i, &PyBytes_Type, row)) return NULL;
        Py_ssize_t size = PyBytes_GET_SIZE(row[1]), width = Py_MIN(size, CHECKSUM_BYTES);
        uint32_t checksum = 0;
        memcpy(&checksum, PyBytes_AS_STRING(row[1]) + size - width, width);
        sum += checksum;
    }
    return PyLong_FromUnsignedLongLong(sum);
}

static PyObject *join_kvs(PyObject *module, PyObject *arguments) {
    PyObject *rows;
    Py_ssize_t skip, total = 0;
    if (!PyArg_ParseTuple(arguments, "O!n", &PyList_Type, &rows, &skip)) return NULL;
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(rows); i++) {
        Py_ssize_t size = PyBytes_Size(PyList_GET_ITEM(rows, i));
        if (size < 0) return NULL;
        if (skip < 0 || size < skip) return PyErr_Format(PyExc_ValueError, "a row is too short");
        total += 2 + size - skip; /* The tag, the last byte of the varint, and the message. */
        for (Py_ssize_t rest = size - skip; rest > 127; rest >>= 7) total++;
    }
    PyObject *joined = PyBytes_FromStringAndSize(NULL, total);
    if (joined == NULL) return NULL;
    char *out = PyBytes_AS_STRING(joined);
    for (Py_ssize_t i = 0; i < PyList_GET_SIZE(rows); i++) {
        PyObject *row = PyList_GET_ITEM(rows, i);
        Py_ssize_t size = PyBytes_GET_SIZE(row) - skip, rest = size;
        *out++ = KVS_TAG;
        for (; rest > 127; rest >>= 7) *out++ = (char)(rest | 128);
        *out++ = (char)rest;
        memcpy(out, PyBytes_AS_STRING(row) + skip, size);
        out += size;
    }
    return joined;
}

static PyMethodDef functions[] = {
    {"row_keys", row_keys, METH_VARARGS, NULL},
    {"all_intact", all_intact, METH_VARARGS, NULL},
    {"sum_checksums", sum_checksums, METH_VARARGS, NULL},
    {"join_kvs", join_kvs, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT, .m_name = "esker.mvcc._row_loops", .m_methods = functions};

PyMODINIT_FUNC PyInit__row_loops(void) {
    if (!__builtin_cpu_supports("sse4.2")) {
        return PyErr_Format(PyExc_ImportError, "this CPU has no instruction for CRC-32C");
    }
    return PyModule_Create(&definition);
}
